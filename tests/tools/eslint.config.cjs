const js = require("@eslint/js");
const { defineConfig, globalIgnores } = require("eslint/config");
const globals = require("globals");
const typescript = require("typescript-eslint");

module.exports = defineConfig(
  globalIgnores(["client/typescript/src/timers.ts", "docs/site/diagrams.js"]),
  js.configs.recommended,
  { files: ["**/*.ts"], extends: [typescript.configs.recommended] },
  { ignores: ["src/http/ui/**"], languageOptions: { globals: globals.node } },
  // The tests of pages also have functions that run in the browser.
  {
    files: ["src/http/ui/**", "tests/level2/pages/**"],
    languageOptions: { globals: globals.browser },
  },
);
