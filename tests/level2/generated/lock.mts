// Takes and releases a lock with openapi-fetch and the types that openapi-typescript has generated.
// Argument: the URL of a node.
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

declare const process: { argv: string[] };

const client = createClient<paths>({ baseUrl: process.argv[2] });
const path = { name: "reports/daily" };

const acquired = await client.POST("/v1/locks/{name}/acquire", {
  params: { path },
  body: { owner: "worker-1", wait_ms: 1000 },
});
const lease = acquired.data;
if (!lease || !("fence" in lease)) throw new Error(acquired.error?.detail ?? "still waiting");

const released = await client.POST("/v1/locks/{name}/release", {
  params: { path },
  body: { session: lease.session, fence: lease.fence },
});
if (!released.data) throw new Error(released.error.detail);
