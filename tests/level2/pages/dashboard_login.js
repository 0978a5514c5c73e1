// The dashboard of an empty cluster that requires a token. Arguments: the node's URL, a token.
const { checkLayout, open } = require("./browser.js");

const [url, token] = process.argv.slice(2);
const expected = /status of (401|403|503)|ERR_INTERNET_DISCONNECTED/;

const enter = async (page, text) => {
  await page.getByLabel("requires a token").fill(text);
  await page.getByRole("button", { name: "Continue" }).click();
};

/** 15,000 locks come before the only one with a waiter, more than the page searches at first. */
const checkSearch = async (page) => {
  const locks = "**/v1/locks?*";
  await page.route(locks, (route) => {
    const after = Number(new URL(route.request().url()).searchParams.get("after"));
    const lock = (at) => ({ lock: `job-${at}`, holders: [], queue_total: at === 15_000 ? 1 : 0 });
    const found = Array.from({ length: 1000 }, (_, at) => lock(after + at));
    return route.fulfill({ json: { locks: found, next: String(after + 1000) } });
  });
  await page.getByLabel("Only with waiters").check();
  await page.getByText("first 0 matching locks").waitFor();
  await page.getByRole("button", { name: "Show more" }).click();
  await page.getByRole("link", { name: "job-15000" }).waitFor();
  await page.unroute(locks);
};

open(`${url}/ui`, async (page) => {
  await enter(page, "wrong");
  await page.locator("#login-error:not(:empty)").waitFor();
  await checkLayout(page, "login");
  await enter(page, token);
  await page.getByRole("heading", { name: "Healthy" }).waitFor();
  await page.getByText("No lock is held.").waitFor();
  await checkLayout(page, "empty");

  await page.context().setOffline(true);
  await page.getByRole("heading", { name: "This node does not answer" }).waitFor();
  await checkLayout(page, "lost");
  await page.context().setOffline(false);
  await page.getByRole("heading", { name: "Healthy" }).waitFor();

  await checkSearch(page);

  // The page shows the node's reason, until the events can be read again.
  const events = "**/v1/events?*";
  const detail = "lockring.example is not a name of this cluster";
  await page.route(events, (route) => route.fulfill({ status: 403, json: { detail } }));
  await page.getByRole("link", { name: "Events" }).click();
  const error = page.locator("#events").getByText(detail);
  await error.waitFor();
  await page.unroute(events);
  await error.waitFor({ state: "hidden" });
}, expected);
