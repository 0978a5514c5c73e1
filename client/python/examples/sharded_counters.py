"""Counters that are kept in memory by the owner of their key, and saved with its fence.

    CREATE TABLE counters (key text PRIMARY KEY, count bigint NOT NULL, fence bigint NOT NULL);

Set LOCKRING_ENDPOINTS and DATABASE_URL, and start several copies, each with its own address:

    pip install 'lockring[asgi]' asyncpg starlette uvicorn
    python sharded_counters.py 127.0.0.1:8081
    curl -X POST 127.0.0.1:8081/counters/visits
"""

import asyncio
import os
import socket
import sys
from collections import defaultdict
from typing import Optional

import asyncpg
import uvicorn
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from lockring import Client, Slots
from lockring.asgi import Sharded

# Raising the fence and reading the count is one step, so no earlier owner can save in between.
LOAD = """INSERT INTO counters VALUES ($1, 0, $2) ON CONFLICT (key)
    DO UPDATE SET fence = $2 WHERE counters.fence <= $2 RETURNING count"""
SAVE = "UPDATE counters SET count = $3 WHERE key = $1 AND fence = $2 RETURNING count"


def key_of(scope: Scope) -> Optional[str]:
    folder, _, key = str(scope["path"]).rpartition("/")
    return key if scope.get("method") == "POST" and folder == "/counters" else None


async def main(address: str) -> int:
    database = await asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=1)
    counts: dict[tuple[str, int], int] = {}  # by key and fence
    turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def increment(scope: Scope, receive: Receive, send: Send) -> None:
        if (key := key_of(scope)) is None:
            return await Response("not found", 404)(scope, receive, send)
        fence = scope["lockring.slot"].epoch

        async with turns[key]:
            # The count returns to memory only if it was saved.
            count = counts.pop((key, fence), None) or await database.fetchval(LOAD, key, fence)
            if count is None or await database.fetchval(SAVE, key, fence, count + 1) is None:
                return await Response("the key has a later owner", 503)(scope, receive, send)
            counts[key, fence] = count + 1
        await Response(str(count + 1))(scope, receive, send)

    def forget(slots: Slots) -> None:
        for key in [key for key in list(turns) if key in slots]:
            del turns[key]
            counts.pop((key, slots.epoch(key)), None)

    host, port = address.rsplit(":", 1)
    listener = socket.create_server((host, int(port)))
    member = Client.from_env().join_ring(
        "counters", address, addresses={"http": address}, give_up=forget, lose=forget
    )
    app = Sharded(increment, member, key_of)
    config = uvicorn.Config(app, lifespan="off", log_level="warning", timeout_graceful_shutdown=10)

    class Server(uvicorn.Server):
        def handle_exit(self, *_: object) -> None:
            member.drain(timeout=0)  # At SIGTERM, serve until the member has left.

    server = Server(config)
    serving = asyncio.create_task(server.serve([listener]))
    print(f"listening on {address}", flush=True)

    await member.left
    server.should_exit = True
    await serving
    return 0 if member.left.reason == "drained" else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1])))
