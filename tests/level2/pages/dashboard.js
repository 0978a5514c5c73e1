// The dashboard of a cluster that `data.rs` has filled.
// Arguments: a node's URL, the id of the dead node.
const assert = require("node:assert/strict");
const { checkLayout, open } = require("./browser.js");
const { checkTimeline } = require("./dashboard_timeline.js");

const [url, dead] = process.argv.slice(2);

const checkNodes = async (page) => {
  assert.equal(new URL(page.url()).pathname, "/ui");
  await page.getByRole("heading", { name: `Node ${dead} is down` }).waitFor();
  const nodes = await page.locator("#nodes li").allInnerTexts();
  const down = nodes.filter((node) => node.includes("Down"));
  assert.equal(nodes.length, 3);
  assert.equal(down.length, 1);
  assert.ok(down[0].includes(`Node ${dead}`));
};

const checkLocks = async (page) => {
  await page.getByText("100 of 300 locks").waitFor();
  assert.equal(await page.locator("#locks-rows tbody tr").count(), 100);
  // A name that looks like HTML is shown as text.
  await page.getByText("<img src=x onerror=alert(1)>").waitFor();
  assert.equal(await page.locator("img").count(), 0);
  await page.getByText("4 of 4 permits").waitFor();
  await page.getByText("its job has already run in the current period").waitFor();
  await checkLayout(page, "locks");

  await page.getByRole("button", { name: "Show more" }).click();
  await page.getByText("200 of 300 locks").waitFor();
  await page.getByLabel("Search locks and owners").fill("orders/0012");
  await page.getByText("10 matching locks").waitFor();
  await page.getByLabel("Search locks and owners").fill("");
  // 12 requests wait, all for the same lock.
  await page.getByLabel("Only with waiters 1", { exact: true }).check();
  await page.getByText("1 matching lock", { exact: true }).waitFor();
};

const close = async (page, dialog) => {
  await page.keyboard.press("Escape");
  await dialog.waitFor({ state: "hidden" });
  // The page changes its address a moment later.
  await page.waitForFunction(() => !location.hash.startsWith("#/lock/"));
};

const checkOneLock = async (page) => {
  await page.locator("#locks-rows").getByRole("link", { name: "billing/close-month" }).click();
  const dialog = page.getByRole("dialog", { name: "billing/close-month" });
  await dialog.getByText("12 waiting").waitFor();
  await dialog.getByText("deploy-7 hangs, see ticket 4711").waitFor();
  const text = await dialog.innerText();
  for (const part of ["deploy-8", "December", "report-1", "Broken by an operator", "Acquired"]) {
    assert.ok(text.includes(part), `${part} is missing in:\n${text}`);
  }
  await dialog.getByRole("button", { name: "Why was the lock lost?" }).click();
  await dialog.getByText(/deploy-7 .* lost the lock: an operator broke it/).waitFor();
  await dialog.getByText(/Next, deploy-8/).waitFor();
  await checkLayout(page, "lock");
  const areWhole = (cells) => cells.map((cell) => {
    const range = document.createRange();
    range.selectNodeContents(cell);
    return range.getClientRects().length === 1 && cell.scrollWidth <= cell.clientWidth;
  });
  assert.deepEqual(await dialog.locator("td.fence").evaluateAll(areWhole), Array(4).fill(true));
  await close(page, dialog);
};

const checkFreeLock = async (page) => {
  await page.getByLabel("Search locks and owners").fill("counter");
  await page.locator("#locks-free").getByRole("link", { name: "counter" }).click();
  const dialog = page.getByRole("dialog", { name: "counter" });
  await dialog.getByText("Released").first().waitFor();
  await close(page, dialog);
  await page.getByLabel("Search locks and owners").fill("");
};

const checkTypedAddress = async (page) => {
  await page.evaluate(() => { location.hash = "/lock/50%"; });
  const dialog = page.getByRole("dialog", { name: "50%" });
  await dialog.getByText("Not held", { exact: true }).waitFor();
  await close(page, dialog);
};

/** Regression test: the browser resolved `/v1/locks/../history` to the history of all locks. */
const checkDotNames = async (page) => {
  for (const name of ["..", "."]) {
    await page.evaluate((hash) => { location.hash = hash; }, `/lock/${name}`);
    const dialog = page.getByRole("dialog", { name, exact: true });
    const message = `The dashboard cannot show "${name}"`;
    await dialog.locator("#lock-error").getByText(message).waitFor();
    await dialog.getByRole("button", { name: "Why was the lock lost?" }).click();
    await dialog.locator("#why-error").getByText(message).waitFor();
    assert.equal(await dialog.locator("table").count(), 0);
    await close(page, dialog);
  }
};

const checkRing = async (page) => {
  const image = page.getByRole("img", { name: "Slots by member" });
  const titles = await image.locator("title").allTextContents();
  const slots = titles.map((title) => title.match(/: ([\d,]+) slots?$/)[1].replace(",", ""));
  assert.equal(slots.reduce((sum, count) => sum + Number(count), 0), 16_384);
  assert.ok(titles.some((title) => title.includes(" → ")), "moving slots are marked");
  assert.equal(await page.locator("#ring tbody tr").count(), 5);
};

const checkTop = async (page) => {
  await page.getByRole("link", { name: "Top" }).click();
  const first = page.locator("#top tbody tr").first();
  await first.getByText("billing/close-month").waitFor();
  await checkLayout(page, "top");
  await page.getByLabel("Sort by", { exact: true }).selectOption("grants");
  await first.getByText("counter").waitFor();
};

const checkSessions = async (page) => {
  await page.getByRole("link", { name: "Sessions" }).click();
  const row = (owner) => page.locator("#sessions tr", { hasText: owner });
  // Match exactly, because the text of the next cell can turn "report-1" into "report-12".
  const lastWaiter = row("report-12").filter({ has: page.getByText("report-12", { exact: true }) });
  await lastWaiter.getByRole("link", { name: "billing/close-month" }).waitFor();
  await checkLayout(page, "sessions");
  await row("deploy-8").getByRole("link", { name: "billing/close-month" }).click();
  const dialog = page.getByRole("dialog", { name: "billing/close-month" });
  await dialog.getByText("12 waiting").waitFor();
  await close(page, dialog);

  await row("worker-00").getByRole("link", { name: "and 57 more" }).click();
  await page.getByLabel("Only with waiters").uncheck();
  await page.getByText("60 matching locks").waitFor();
  await page.getByRole("link", { name: "Show all locks" }).click();
  await page.getByText("of 300 locks").waitFor();
};

/** Regression test: a lock was omitted if the session was not among its listed holders. */
const checkSessionInTruncatedLists = async (page) => {
  const lock = (name, session, totals) => ({
    lock: name, holders: [{ session, mode: "shared", held_ms: 0 }], holders_total: 1,
    queue: [], queue_total: 0, ...totals,
  });
  const locks = [
    lock("listed", "0000000a", { holders_total: 101 }),
    lock("many-holders", "0000000b", { holders_total: 101 }),
    lock("many-waiters", "0000000b", { queue_total: 101 }),
    lock("unrelated", "0000000b"),
  ];
  await page.route("**/v1/locks?*", (route) => route.fulfill({ json: { locks } }));
  await page.evaluate(() => { location.hash = "/session/0000000a"; });
  await page.getByText("3 matching locks").waitFor();
  const unconfirmed = page.locator("#locks-rows tr", { hasText: "Unconfirmed" }).getByRole("link");
  assert.deepEqual(await unconfirmed.allTextContents(), ["many-holders", "many-waiters"]);
  await checkLayout(page, "session");
  await page.unroute("**/v1/locks?*");
};

const checkOtherViews = async (page) => {
  await page.getByRole("link", { name: "Events" }).click();
  await page.getByLabel("Search locks and owners").fill("deploy-7");
  await page.locator("#events").getByText("Broken by an operator").waitFor();
  assert.equal(await page.locator("#events tbody tr").count(), 2);
  await checkLayout(page, "events");
  // On a narrow screen, rings have a view of their own.
  await page.setViewportSize({ width: 400, height: 900 });
  await page.getByRole("link", { name: "Rings" }).click();
  await page.getByRole("img", { name: "Slots by member" }).waitFor();
  await checkLayout(page, "rings");
};

/** On a narrow screen, a link to a ring must switch to the view of rings. */
const checkRingLink = async (page) => {
  await page.setViewportSize({ width: 400, height: 900 });
  await page.goto(`${url}/ui#/ring/cache`);
  await page.reload();
  await page.getByRole("img", { name: "Slots by member" }).waitFor();
};

open(`${url}/`, async (page) => {
  await checkNodes(page);
  await checkLocks(page);
  await checkOneLock(page);
  await checkFreeLock(page);
  await checkTypedAddress(page);
  await checkDotNames(page);
  await checkRing(page);
  await checkTop(page);
  await checkSessions(page);
  await checkSessionInTruncatedLists(page);
  await checkOtherViews(page);
  await checkTimeline(page);
  await checkRingLink(page);
});
