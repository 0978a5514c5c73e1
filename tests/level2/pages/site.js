// Checks the search, the diagrams and the layout of the documentation site.
// Usage: node site.js DIRECTORY
const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { pathToFileURL } = require("node:url");

const { open, checkLayout } = require("./browser.js");

const site = path.resolve(process.argv[2]);
const urlOf = (file) => pathToFileURL(path.join(site, file)).href;

/** Standard terms, and the page that must be among the first results for each. */
const SEARCHES = {
  "high availability": "concepts/fault-tolerance",
  "fault tolerance": "concepts/fault-tolerance",
  "split brain": "concepts/fault-tolerance",
  "network partition": "concepts/fault-tolerance",
  "mutual exclusion": "concepts/fault-tolerance",
  fsync: "concepts/fault-tolerance",
  FIFO: "concepts/lock-modes",
  heartbeat: "concepts/sessions",
  "rolling upgrade": "operations/upgrades",
  "disaster recovery": "operations/disaster-recovery",
  troubleshooting: "operations/troubleshooting",
  "log messages": "operations/log-messages",
  runbook: "operations/alerts",
  "cache miss": "cache/behavior",
  rebalance: "concepts/sharding",
};
const FIRST_RESULTS = 5;

async function checkSearch(page) {
  for (const [query, expected] of Object.entries(SEARCHES)) {
    await page.goto(`${urlOf("index.html")}?search=${encodeURIComponent(query)}`);
    await page.locator("#mdbook-searchresults-header", { hasText: query }).waitFor();
    const links = await page.locator("#mdbook-searchresults a").evaluateAll((all) => {
      return all.map((link) => link.pathname);
    });
    const first = links.slice(0, FIRST_RESULTS);
    assert.ok(
      first.some((link) => link.endsWith(`${expected}.html`)),
      `a search for "${query}" finds ${first.join(", ")} instead of ${expected}`,
    );
  }
}

async function checkDiagrams(page) {
  const files = fs.readdirSync(site, { recursive: true }).filter((file) => file.endsWith(".html"));
  let total = 0;
  for (const file of files) {
    const html = fs.readFileSync(path.join(site, file), "utf8");
    const count = html.split('class="language-mermaid"').length - 1;
    if (count === 0) continue;
    await page.goto(urlOf(file));
    await page
      .locator(".diagram svg")
      .nth(count - 1)
      .waitFor();
    total += count;
  }
  assert.ok(total > 0, "the site has no diagrams");
}

async function checkComparisonTable(page) {
  await page.goto(urlOf("docs/getting-started/comparison.html"));
  const excess = await page.locator(".table-wrapper").first().evaluate((wrapper) => {
    return wrapper.scrollWidth - wrapper.clientWidth;
  });
  assert.equal(excess, 0, `the comparison table is ${excess} px wider than the page`);
}

open(urlOf("index.html"), async (page) => {
  await checkLayout(page, "site");
  await checkSearch(page);
  await checkDiagrams(page);
  await checkComparisonTable(page);
});
