// Counters that several processes share. Each is in the memory of one process, and in PostgreSQL:
//
//   CREATE TABLE counters (key text PRIMARY KEY, count bigint NOT NULL, fence bigint NOT NULL)
//
// Set LOCKRING_ENDPOINTS and DATABASE_URL, and start some copies with HOST:PORT as the argument.
// Each of them then answers: curl -X POST HOST:PORT/counters/apples

import http from "node:http";
import querystring from "node:querystring";
import { Client, guardOf, shard } from "lockring";
import pg from "pg";

// Both statements return no row if another member has stored a higher fence.
const LOAD = `INSERT INTO counters VALUES ($1, 0, $2) ON CONFLICT (key)
  DO UPDATE SET fence = $2 WHERE counters.fence <= $2 RETURNING count`;
const SAVE = `UPDATE counters SET count = $3
  WHERE key = $1 AND fence <= $2 AND count < $3 RETURNING count`;

const database = new pg.Pool({ connectionString: process.env.DATABASE_URL });
database.on("error", console.error);
// For each key, a promise of its count, or of `undefined` if that must be loaded.
const counts = new Map();

async function query(statement, ...values) {
  const { rows } = await database.query(statement, values);
  if (rows.length === 0) throw new Error("another member has the key");
  return Number(rows[0].count);
}

function keyOf({ method, url }) {
  const key = method === "POST" ? url.match(/^\/counters\/([^?]+)/)?.[1] : undefined;
  return key && querystring.unescape(key);
}

async function increment(request, response) {
  const key = keyOf(request);
  const fence = guardOf(request)?.epoch;
  if (!key) return response.writeHead(404).end();
  // Each request waits for the one before it.
  const next = Promise.resolve(counts.get(key))
    .then((count) => count ?? query(LOAD, key, fence))
    .then((count) => query(SAVE, key, fence, count + 1))
    .catch((error) => console.error(`cannot save ${key}: ${error.message}`));
  counts.set(key, next);
  const count = await next;
  response.writeHead(count ? 200 : 500).end(`${count ?? "cannot save the count"}`);
}

function forget(slots) {
  for (const key of counts.keys()) if (slots.has(key)) counts.delete(key);
}

const address = process.argv[2];
const [, host, port] = address.match(/^(.*):(\d+)$/);
const ring = await Client.fromEnv().followRing("counters");
const options = { addresses: { http: address }, giveUp: forget, lose: forget };
const member = await ring.join(address, options);
const server = http.createServer(shard(member, increment, { key: keyOf }));
server.listen(port, host, () => console.log("listening on", address));

let isTerminated = false;
process.on("SIGTERM", () => {
  isTerminated = true;
  member.drain().catch(console.error);
});
if ((await member.left) || !isTerminated) process.exit(1);
server.close(() => process.exit(0));
