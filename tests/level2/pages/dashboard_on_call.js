// What an engineer on call does with the dashboard of a cluster that keeps changing.
// Arguments: the URL of an empty single node, the `lockring` binary, the number of later events.
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const path = require("node:path");
const { checkLayout, open } = require("./browser.js");

const [url, binary, laterEvents] = process.argv.slice(2);
const POD = "payments-7d9f8c6b5-x2k4p";
const HOUR_MS = 3_600_000;

const call = async (method, route, body) => {
  const headers = { "content-type": "application/json" };
  const response = await fetch(url + route, { method, headers, body: JSON.stringify(body) });
  const answer = await response.json();
  assert.ok(response.ok, JSON.stringify(answer));
  return answer;
};
const lockPath = (lock) => `/v1/locks/${encodeURIComponent(lock)}`;
const hold = (lock, owner, fields = { ttl_ms: HOUR_MS }) =>
  call("POST", `${lockPath(lock)}/acquire`, { owner, ...fields });
const breakLock = (lock) => call("POST", `${lockPath(lock)}/break`, { reason: "test" });

const openLock = async (page, name) => {
  await page.evaluate((hash) => { location.hash = hash; }, `/lock/${encodeURIComponent(name)}`);
  const dialog = page.getByRole("dialog");
  await dialog.getByRole("heading", { name: /^(Held by|Not held)$/ }).waitFor();
  return dialog;
};
const closeLock = async (page) => {
  await page.keyboard.press("Escape");
  await page.waitForFunction(() => !location.hash.startsWith("#/lock/"));
};
const search = (page) => page.getByLabel("Search locks and owners");

/** Only an owner's name is known, and its loss is buried under later events and losses. */
const checkPathToTheCause = async (page) => {
  await hold("billing/run", `${POD}/1`, { ttl_ms: 1000 });
  await page.locator("#losses").getByText(`${POD}/1`).waitFor();
  for (let first = 0; first < laterEvents / 2; first += 100) {
    const { session } = await call("POST", "/v1/sessions", { owner: "busy", ttl_ms: HOUR_MS });
    const locks = Array.from({ length: 100 }, (_, nth) => ({ lock: `busy/${first + nth}` }));
    await call("POST", "/v1/acquire", { session, locks });
    await call("DELETE", `/v1/sessions/${session}?gave_up=true`);
  }
  await page.locator("#losses").getByText(`${POD}/1`).waitFor({ state: "hidden" });

  await page.setViewportSize({ width: 400, height: 800 });
  await search(page).focus();
  await page.keyboard.type(POD);
  await page.locator("#losses").getByText(`${POD}/1`).waitFor();
  await checkLayout(page, "search");
  await page.reload();
  assert.equal(await search(page).inputValue(), POD);
  const loss = page.locator("#losses").getByRole("link", { name: "billing/run" });
  await loss.waitFor();
  await search(page).focus();
  for (let tabs = 0; await loss.and(page.locator(":focus")).count() === 0; tabs += 1) {
    assert.ok(tabs < 10, "the loss is a few tab stops after the search field");
    await page.keyboard.press("Tab");
  }
  await page.keyboard.press("Enter");
  const why = page.locator("#why");
  await why.getByText(/lost the lock: its session expired/).waitFor();
  await checkLayout(page, "cause");

  // The explanation follows the lock.
  await why.getByText("The lock is not currently held.").waitFor();
  await hold("billing/run", `${POD}/2`);
  await why.getByText(`The lock is currently held by ${POD}/2`).waitFor();

  await closeLock(page);
  await page.locator("#locks-rows").getByText(`${POD}/2`).waitFor();
  await page.goBack();
  assert.ok(!page.url().includes("#/lock/"), page.url());
  await search(page).fill("");
};

const checkCommands = async (page) => {
  const name = "-it's $HOME";
  const { session, fence } = await hold(name, "first", { ttl_ms: 300_000 });
  const checkpoint = { session, fence, version: 0, text: "<b>offset 17</b>" };
  await call("PUT", `${lockPath(name)}/checkpoint`, checkpoint);
  const dialog = await openLock(page, name);
  await dialog.getByText(checkpoint.text).waitFor();
  await dialog.getByText("Revoke or break this lock").click();
  await dialog.getByText(/the cluster ends the lease after \d min/).waitFor();

  const paste = async (id) => execFileSync("sh", ["-c", await page.locator(id).textContent()], {
    env: { ...process.env, PATH: `${path.dirname(binary)}:${process.env.PATH}` },
    encoding: "utf8",
    stdio: "pipe",
  });
  assert.match(await paste("#revoke"), /^asked the holders of -it's \$HOME to release/);
  assert.match(await paste("#break"), /^ended 1 lease/);
  const next = await hold(name, "second");
  await page.locator("#lock-now").getByText("second").waitFor();
  await dialog.getByText("This lease has ended").waitFor();
  assert.ok((await page.locator("#break").textContent()).includes(`--fence ${fence} `));
  await checkLayout(page, "commands");

  await dialog.getByText("Revoke or break this lock").dblclick({ delay: 200 });
  await page.locator("#break").getByText(`--fence ${next.fence} `).waitFor();
  await closeLock(page);
};

/** The horizontal position of the first occurrence of each text in an element. */
const positions = (element, texts) => element.evaluate((root, wanted) => wanted.map((text) => {
  const walker = document.createTreeWalker(root, NodeFilter.SHOW_TEXT);
  while (walker.nextNode() && !walker.currentNode.data.includes(text));
  const range = document.createRange();
  const start = walker.currentNode.data.indexOf(text);
  range.setStart(walker.currentNode, start);
  range.setEnd(walker.currentNode, start + text.length);
  return range.getBoundingClientRect().left;
}), texts);

const checkNames = async (page) => {
  await hold("names", "abc\u2069\u202edef");
  await breakLock("names");
  await hold("names", "שלום עולם 🇩🇪🇫🇷 אבג");
  const dialog = await openLock(page, "names");
  await dialog.getByRole("button", { name: "Why was the lock lost?" }).click();
  const sentence = page.locator("#why p");
  await sentence.getByText("abc<U+2069><U+202E>def").waitFor();
  const [lost, lock] = await positions(sentence, ["lost", "lock"]);
  assert.ok(lost < lock);
  const label = page.locator("#timeline .holder").last();
  await label.getByText("🇩🇪🇫🇷").waitFor();
  const [first, second] = await positions(label, ["שלום", "עולם"]);
  assert.ok(first > second, "Hebrew reads from right to left");
  await closeLock(page);

  const long = `similar/${"reports/".repeat(10)}`;
  for (const end of ["a", "b"]) await hold(long + end, long + end);
  await search(page).fill("similar/");
  await page.setViewportSize({ width: 400, height: 800 });
  for (const view of ["locks", "top", "sessions", "events"]) {
    await page.locator(`nav a[href="#/${view}"]`).click();
    await page.locator(`#${view}-rows`).getByRole("link", { name: `${long}b` }).waitFor();
    const isCut = await page.locator(`#${view}-rows td`)
      .evaluateAll((cells) => cells.some((cell) => cell.scrollWidth > cell.clientWidth));
    assert.ok(!isCut, `a name is cut off in ${view}`);
  }
  await page.getByRole("link", { name: "Locks" }).click();
};

const checkFocus = async (page) => {
  await hold("focus/2", "worker");
  await search(page).fill("focus/");
  const link = (name) => page.locator("#locks-rows").getByRole("link", { name });
  await page.getByText("1 matching lock", { exact: true }).waitFor();
  await link("focus/2").focus();
  await hold("focus/1", "worker");
  await link("focus/1").waitFor();
  await page.keyboard.press("Enter");
  await page.getByRole("dialog", { name: "focus/2" }).waitFor();
};

const checkTimes = async (page) => {
  const { events } = await call("GET", `${lockPath("focus/2")}/history`);
  const utc = new Date(events[0].wall_ms).toISOString().slice(11, 19);
  await page.locator("#lock-history").getByText(`${utc} UTC`).waitFor();
};

const checkStaleDialog = async (page) => {
  const warning = page.getByRole("dialog").getByText("may be out of date");
  await page.context().setOffline(true);
  await warning.waitFor();
  assert.equal(await page.locator("#nodes").getByText("Leader").count(), 0);
  await checkLayout(page, "stale");
  await page.context().setOffline(false);
  await warning.waitFor({ state: "hidden" });

  // A proxy answers for a node that dies in the middle of a refresh.
  let isDead = false;
  await page.route("**/v1/**", (route) => {
    isDead ||= !route.request().url().endsWith("/v1/cluster");
    return isDead ? route.fulfill({ status: 503, body: "No server" }) : route.continue();
  });
  await page.getByRole("dialog").getByText("This node is not responding.").waitFor();
  await page.unroute("**/v1/**");
  await warning.waitFor({ state: "hidden" });
  await closeLock(page);
};

const checkUnknownRing = async (page) => {
  const { session } = await call("POST", "/v1/sessions", { ttl_ms: HOUR_MS });
  await call("PUT", "/v1/rings/known/members/a", { session });
  await page.evaluate(() => { location.hash = "/ring/unknown"; });
  await page.getByText("There is no ring unknown.").waitFor();
  assert.equal(await page.getByRole("img", { name: "Slots by member" }).count(), 0);
};

// Through `localhost`, the page cannot tell which of the nodes has served it.
open(`${url.replace("127.0.0.1", "localhost")}/ui`, async (page) => {
  await checkPathToTheCause(page);
  await checkCommands(page);
  await checkNames(page);
  await checkFocus(page);
  await checkTimes(page);
  await checkStaleDialog(page);
  await checkUnknownRing(page);
}, /status of 503|ERR_INTERNET_DISCONNECTED/);
