"""A ring member for `tests/scenarios/rings.py`, see `tests/scenarios/rings.md`."""

import asyncio
import json
import os
import signal
import socket
import sys
import threading
from typing import Callable, Optional

import uvicorn

from lockring import Client, Error, Member, Slots
from lockring.asgi import Receive, Scope, Send, Sharded

NAME = sys.argv[1]


def say(**line: object) -> None:
    os.write(1, f"{json.dumps(line)}\n".encode())


def seconds(variable: str) -> float:
    return int(os.environ[variable]) / 1000


def callback(name: str) -> Callable[[Slots], None]:
    def call(slots: Slots) -> None:
        say(**{name: len(slots)})
        if os.environ.get(name.upper()) == "fail":
            raise OSError(f"{name} has failed")
        if os.environ.get(name.upper()) == "hang":
            threading.Event().wait()

    return call


def key_of(scope: Scope) -> Optional[bytes]:
    headers: dict[bytes, bytes] = dict(scope["headers"])
    assert headers.get(b"fail") != b"key"
    return headers.get(b"key")


async def handle(scope: Scope, receive: Receive, send: Send) -> None:
    say(begin=(scope["raw_path"] + b"?" + scope["query_string"]).decode().rstrip("?"))
    headers = dict(scope["headers"])
    slot = scope.get("lockring.slot")
    body = (message := await receive()).get("body", b"")
    while message.get("more_body"):
        body += (message := await receive())["body"]
    assert headers.get(b"fail") != b"handler"
    await asyncio.sleep(int(headers.get(b"sleep-ms", 0)) / 1000)
    own = {
        b"member": NAME.encode(),
        b"epoch": b"%d" % (slot.epoch if slot else 0),
        b"saw-forwarded": b"true" if b"lockring-forwarded" in headers else b"false",
        b"lockring-forwarded": b"refused",
    }
    await send({"type": "http.response.start", "status": 200, "headers": list(own.items())})
    part = {"type": "http.response.body", "body": body, "more_body": True}
    await send(part)
    if headers.get(b"do") == b"repeat":
        disconnect = asyncio.ensure_future(receive())
        while not (await asyncio.wait({disconnect}, timeout=0.02))[0]:
            await send(part)
    if headers.get(b"do") == b"hang":
        await receive()
    if headers.get(b"do") == b"watch" and slot:
        await slot.moving
        await send({**part, "body": b"moved"})
    await send({"type": "http.response.body"})


def drain(member: Member) -> None:
    try:
        say(drained=member.drain())
    except Error:
        say(drained=False)


def report_end(member: Member) -> None:
    member.left.wait()
    say(left=member.left.reason)


def main() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    member = Client(os.environ["LOCKRING_ENDPOINTS"]).join_ring(
        "test",
        NAME,
        addresses={"http": address},
        ttl=seconds("TTL_MS"),
        stall_timeout=seconds("STALL_MS"),
        take_over=callback("take_over"),
        give_up=callback("give_up"),
        lose=callback("lose"),
    )

    app = Sharded(
        handle,
        member,
        key_of,
        body_bytes_max=int(os.environ["BODY_BYTES"]),
        hold_timeout=seconds("HOLD_MS"),
        forward_timeout=seconds("FORWARD_MS"),
        grace=seconds("GRACE_MS"),
    )
    config = uvicorn.Config(app, lifespan="off", ws="none", proxy_headers=False, access_log=False)
    # Outside the main thread, uvicorn leaves signals alone.
    threading.Thread(target=uvicorn.Server(config).run, args=([listener],), daemon=True).start()

    threading.Thread(target=report_end, args=(member,), daemon=True).start()
    drainer = threading.Thread(target=drain, args=(member,), daemon=True)
    signal.signal(signal.SIGTERM, lambda *_: drainer.start())

    say(address=address)
    sys.stdin.read()


if __name__ == "__main__":
    main()
