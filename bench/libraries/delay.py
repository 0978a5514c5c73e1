"""Forwards connections from a port to another, with 50 ms of delay in each direction."""

import asyncio
import sys
from contextlib import suppress

ONE_WAY = 0.05


async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await source.read(1 << 16):
            loop.call_later(ONE_WAY, sink.write, data)
    loop.call_later(ONE_WAY, sink.close)


async def main(port: int, target: int) -> None:
    tasks = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.add(asyncio.current_task())
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target)
        await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))
        tasks.discard(asyncio.current_task())

    server = await asyncio.start_server(serve, "127.0.0.1", port, backlog=1024)
    print("ready", flush=True)
    await server.serve_forever()


asyncio.run(main(*map(int, sys.argv[1:])))
