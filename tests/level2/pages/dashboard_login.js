// The dashboard of an empty cluster that requires a token. Arguments: the node's URL, a token.
const assert = require("node:assert/strict");
const { checkLayout, open } = require("./browser.js");

const [url, token] = process.argv.slice(2);
const expected = /status of (401|403|503)|ERR_INTERNET_DISCONNECTED/;

const enter = async (page, text) => {
  await page.getByLabel("requires an access token").fill(text);
  await page.getByRole("button", { name: "Log in" }).click();
};

/** Logs in with the keyboard alone, so the field must have the focus. */
const type = async (page, text) => {
  await page.getByLabel("requires an access token").and(page.locator(":focus")).waitFor();
  await page.keyboard.type(text);
  await page.keyboard.press("Enter");
};

/** Regression test: the modal dialog of a lock made the login form inert. */
const checkLinks = async (page) => {
  const dialog = (name) =>
    page.getByRole("dialog", { name, exact: true }).getByText("Not held", { exact: true });
  const openWithoutToken = async (fragment) => {
    await page.evaluate((hash) => {
      sessionStorage.clear();
      history.replaceState(null, "", hash);
    }, fragment);
    await page.reload();
  };

  await openWithoutToken("#/lock/billing%2F7");
  await enter(page, "wrong");
  await page.locator("#login").getByText("The access token is not valid.").waitFor();
  await type(page, token);
  await dialog("billing/7").waitFor();

  // The token becomes invalid while the dialog is open.
  await page.evaluate(() => sessionStorage.setItem("token", "revoked"));
  await type(page, token);
  await dialog("billing/7").waitFor();
  assert.equal(new URL(page.url()).hash, "#/lock/billing%2F7");

  // A link is pasted while the login form is shown. Its slash is not escaped.
  await openWithoutToken("#/sessions");
  await page.getByLabel("requires an access token").waitFor();
  await page.goto(`${url}/ui#/lock/billing/8`);
  await enter(page, token);
  await dialog("billing/8").waitFor();

  await openWithoutToken("#/sessions");
  await type(page, token);
  await page.getByText("There are no open sessions.").waitFor();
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
  await page.getByText("No locks are held.").waitFor();
  await checkLayout(page, "empty");

  await page.context().setOffline(true);
  await page.getByRole("heading", { name: "This node is not responding" }).waitFor();
  await checkLayout(page, "lost");
  await page.context().setOffline(false);
  await page.getByRole("heading", { name: "Healthy" }).waitFor();

  await checkSearch(page);

  // The page shows the node's reason, until the events can be read again.
  const events = "**/v1/history?*";
  const detail = "lockring.example is not a known host name of this cluster";
  await page.route(events, (route) => route.fulfill({ status: 403, json: { detail } }));
  await page.getByRole("link", { name: "Events" }).click();
  const error = page.locator("#events").getByText(detail);
  await error.waitFor();
  await page.unroute(events);
  await error.waitFor({ state: "hidden" });

  await checkLinks(page);

  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByLabel("requires an access token").waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
}, expected);
