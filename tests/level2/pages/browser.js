// Opens pages in headless Chromium, for the other scripts in this folder.
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const path = require("node:path");

const root = path.join(__dirname, "../../..");
const { chromium } = require(path.join(root, "target/tools/node_modules/playwright-core"));

const WIDE = 1280;
const NARROW = 400;
const HEIGHT = 900;
/** Long, because compilers can run at the same time. */
const TIMEOUT_MS = 60_000;

/**
 * Opens `url` and calls `check(page)`. The process fails if `check` throws, if the page calls
 * another server, or if it logs an error that `expected` does not match. The default matches what a
 * node answers while there is no leader, which can happen at any time on a busy machine.
 */
exports.open = async (url, check, expected = /status of 503/) => {
  const executablePath = execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath });
  const problems = [];
  try {
    const viewport = { width: WIDE, height: HEIGHT };
    const page = await browser.newPage({ viewport, timezoneId: "America/New_York" });
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => problems.push(String(error)));
    page.on("console", (message) => {
      const text = message.text();
      if (message.type() === "error" && !expected.test(text)) problems.push(text);
    });
    page.on("request", (request) => {
      if (new URL(request.url()).origin !== new URL(url).origin) problems.push(request.url());
    });
    await page.goto(url);
    await check(page);
  } catch (error) {
    problems.push(error);
  } finally {
    await browser.close();
  }
  for (const problem of problems) console.error(problem);
  process.exitCode = problems.length > 0 ? 1 : 0;
};

/**
 * Checks that the page does not scroll sideways on a wide and on a narrow screen, and saves
 * screenshots in light and dark mode in `target/pages/`.
 */
exports.checkLayout = async (page, name) => {
  const folder = path.join(root, "target/pages");
  fs.mkdirSync(folder, { recursive: true });
  for (const width of [NARROW, WIDE]) {
    await page.setViewportSize({ width, height: HEIGHT });
    const needed = await page.evaluate(() => document.documentElement.scrollWidth);
    assert.ok(needed <= width, `${name} is ${needed} px wide on a screen of ${width} px`);
    const excess = await page.locator("dialog[open]")
      .evaluateAll((dialogs) => dialogs.some((it) => it.scrollWidth > it.clientWidth));
    assert.ok(!excess, `the dialog of ${name} scrolls sideways on a screen of ${width} px`);
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: path.join(folder, `${name}-${width}-${colorScheme}.png`) });
    }
  }
};
