"""Runs the commands that a test harness writes to standard input, one JSON object per line.

With the argument `async`, each lock belongs to an `asyncio` task instead of a thread.
"""

import asyncio
import gc
import json
import os
import sys
import threading
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any

from lockring import Client, Error, Lock, LockLost, LockTimeout

Fields = dict[str, Any]

client = Client(os.environ["LOCKRING_ENDPOINTS"])
locks: dict[int, Lock] = {}
#: The tasks that have locks, and what lets them release these.
tasks: dict[int, tuple["asyncio.Task[None]", asyncio.Event]] = {}


def write(**fields: object) -> None:
    # One call for each line, because threads write at the same time.
    os.write(1, json.dumps(fields).encode() + b"\n")


def failure(error: BaseException) -> Fields:
    if isinstance(error, LockTimeout):
        return {"held": True}
    if isinstance(error, (CancelledError, asyncio.CancelledError)):
        return {"cancelled": True}
    return {"error": str(error)}


def create(command: Fields) -> Lock:
    wait_ms = command.get("wait_ms")
    lock = locks[command["id"]] = client.lock(
        command["name"],
        ttl=command.get("ttl_ms", 10_000) / 1000,
        timeout=None if wait_ms is None else wait_ms / 1000,
        shared=command.get("shared", False),
        permits=command.get("permits"),
    )
    return lock


def report_loss(number: int, lost: threading.Event) -> None:
    lost.wait()
    write(lost=number, why="the lease has ended")


def work_in_fork(name: str) -> Fields:
    if (worker := os.fork()) == 0:
        try:
            with client.lock(name):
                pass
        except BaseException:
            os._exit(1)
        os._exit(0)
    _, status = os.waitpid(worker, 0)
    return {"error": f"status {status}"} if status else {}


def run(do: str, of: int, command: Fields) -> Fields:
    if do == "worker":
        return work_in_fork(command["name"])
    if do in ("lock", "campaign"):
        with_lost = (command["id"], create(command).__enter__().lost)
        # This thread must not refer to the lock. Otherwise, `drop` would have no effect.
        threading.Thread(target=report_loss, args=with_lost, daemon=True).start()
        return {"fence": locks[command["id"]].fence}
    if do == "state":
        return {"valid": locks[of].is_valid()}
    if do == "cancel":
        locks[of].cancel()
    elif do == "release":
        locks[of].release()
    elif do == "drop":
        del locks[of]
        gc.collect()
    return {}


def run_threads() -> None:
    def answer(command: Fields) -> None:
        try:
            fields = run(command["do"], command.get("of", 0), command)
        except Exception as error:
            fields = failure(error)
        write(id=command["id"], **fields)

    for line in sys.stdin:
        threading.Thread(target=answer, args=(json.loads(line),)).start()
    for lock in locks.values():
        lock.cancel()
    for lock in locks.values():
        with suppress(Error):
            lock.release()


async def hold(number: int, granted: "asyncio.Future[int]", released: asyncio.Event) -> None:
    try:
        async with locks[number] as lock:
            granted.set_result(lock.fence)
            await released.wait()
    except LockLost as error:
        write(lost=number, why=str(error))
        raise


async def run_async(do: str, of: int, command: Fields) -> Fields:
    if do == "worker":
        return await asyncio.to_thread(work_in_fork, command["name"])
    if do in ("lock", "campaign"):
        create(command)
        granted, released = asyncio.get_running_loop().create_future(), asyncio.Event()
        task = asyncio.create_task(hold(command["id"], granted, released))
        tasks[command["id"]] = task, released
        await asyncio.wait({task, granted}, return_when=asyncio.FIRST_COMPLETED)
        if not granted.done():
            await task
        return {"fence": granted.result()}
    if do == "state":
        return {"valid": locks[of].is_valid()}
    task, released = tasks[of]
    if do == "release":
        released.set()
        await task
    else:
        # `cancel`, or `drop`: a task that is no longer needed is cancelled, too.
        task.cancel()
    return {}


async def run_tasks() -> None:
    async def answer(command: Fields) -> None:
        try:
            fields = await run_async(command["do"], command.get("of", 0), command)
        except (Exception, asyncio.CancelledError) as error:
            fields = failure(error)
        write(id=command["id"], **fields)

    answers = set()
    while line := await asyncio.to_thread(sys.stdin.readline):
        answers.add(asyncio.create_task(answer(json.loads(line))))
    for task, _ in tasks.values():
        task.cancel()
    await asyncio.gather(*answers, *(task for task, _ in tasks.values()), return_exceptions=True)


if __name__ == "__main__":
    if sys.argv[1:] == ["async"]:
        asyncio.run(run_tasks())
    else:
        run_threads()
