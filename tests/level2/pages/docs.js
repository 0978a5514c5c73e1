// The API documentation: every request of the OpenAPI document, with the address of the node.
// Argument: the URL of a node.
const assert = require("node:assert/strict");
const { checkLayout, open } = require("./browser.js");

const [url] = process.argv.slice(2);

const checkExamples = async (page) => {
  const api = await (await fetch(`${url}/openapi.json`)).json();
  const requests = Object.values(api.paths).flatMap((methods) => Object.values(methods));
  requests.sort((one, other) => one["x-order"] - other["x-order"]);
  const examples = requests.map((request) => request["x-codeSamples"][0].source);
  const expected = examples.map((text) => text.replaceAll("http://127.0.0.1:7420", url));
  const shown = page.locator("section > figure:has(button) code");
  assert.deepEqual(await shown.allTextContents(), expected);
};

open(`${url}/docs#release`, async (page) => {
  await page.getByRole("heading", { name: "Release a lock", exact: true }).waitFor();
  await checkExamples(page);
  const release = page.locator("#release");
  await release.getByText("Parameters, fields and errors").click();
  await release.getByText("Fencing token of the lease.").waitFor();
  await checkLayout(page, "docs");
});
