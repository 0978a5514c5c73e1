// The thread for the command `worker` of `adapter.mjs`.

import { workerData } from "node:worker_threads";

import { Client } from "lockring";

const lock = await new Client(process.env.LOCKRING_ENDPOINTS).lock(workerData);
await lock.release();
