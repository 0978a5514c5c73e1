// The order of requests that wait for a turn, without a cluster.

import assert from "node:assert/strict";
import { it } from "node:test";

import { Turns } from "../dist/waiting.js";

async function orderOf(turns) {
  const order = [];
  const calls = [0, 1, 2, 3, 4, 5].map(async (number) => {
    await turns.begin([], () => Infinity);
    order.push(number);
    turns.end();
  });
  await assert.rejects(turns.begin([AbortSignal.abort()], () => Infinity));

  turns.end();
  await Promise.all(calls);
  return order;
}

it("serves the oldest first", async () => {
  assert.deepEqual(await orderOf(new Turns(0, Infinity)), [0, 1, 2, 3, 4, 5]);
});

it("serves the newest first after a caller has given up", async () => {
  const turns = new Turns(0, Infinity);
  turns.noteGivenUp();
  assert.deepEqual(await orderOf(turns), [5, 4, 3, 0, 2, 1]);
});

it("serves the oldest first again when that time is over", async () => {
  const turns = new Turns(0, 0);
  turns.noteGivenUp();
  assert.deepEqual(await orderOf(turns), [0, 1, 2, 3, 4, 5]);
});
