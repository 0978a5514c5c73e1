"""Runs the commands that a test harness writes to standard input, one JSON object per line.

With the argument `async`, each lock belongs to an `asyncio` task instead of a thread.
"""

import asyncio
import ctypes
import gc
import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

from lockring import Client, Error, Lease, Lock, LockLost, LockTimeout

Fields = dict[str, Any]

client = Client.from_env()
#: Waits for the notices of all locks.
notices = asyncio.new_event_loop()
threading.Thread(target=notices.run_forever, daemon=True).start()
#: The lock objects, by their names and settings.
objects: dict[str, Lock] = {}
#: By the number of their command: the objects of threads that wait, and the handles.
waits: dict[int, Lock] = {}
leases: dict[int, Lease] = {}
#: The tasks that have locks, and what lets them release these.
tasks: dict[int, tuple["asyncio.Task[None]", "asyncio.Future[Fields]"]] = {}


def write(**fields: object) -> None:
    # One call for each line, because threads write at the same time.
    os.write(1, json.dumps(fields).encode() + b"\n")


def failure(error: BaseException) -> Fields:
    if isinstance(error, LockTimeout):
        left_ms = None if error.retry_after is None else round(error.retry_after * 1000)
        return {"held": True, "delay_cause": error.delay_cause, "retry_after_ms": left_ms}
    if isinstance(error, (CancelledError, asyncio.CancelledError)):
        return {"cancelled": True}
    return {"error": str(error), "is_lost": isinstance(error, LockLost)}


def describe(lease: Lease) -> Fields:
    fields = {"lock": lease.name, "fence": lease.fence, "index": lease.index}
    return {**fields, "checkpoint": lease.checkpoint}


def create(command: Fields) -> Lock:
    times = {name[:-3]: ms / 1000 for name, ms in command.items() if name.endswith("_ms")}
    if command["do"] == "campaign":
        lock = client.campaign(command["name"], command.get("value", ""), **times)
    elif "alternatives" in command:
        names = [command["name"], *command["alternatives"]]
        lock = client.lock_any(names, timeout=times.pop("wait", None), **times)
    else:
        lock = client.lock(
            command["name"],
            *command.get("others", []),
            timeout=times.pop("wait", None),
            shared=command.get("shared", False),
            permits=command.get("permits"),
            **times,
        )
    return lock


@contextmanager
def borrow(command: Fields) -> Iterator[Lock]:
    """The object that the last such command has used, unless that one still needs it.

    `cancel` would end all waits of an object, and only one of its blocks is in the cluster's queue.
    """
    key = json.dumps({**command, "id": None}, sort_keys=True)
    lock = objects.pop(key, None) or create(command)
    try:
        yield lock
    finally:
        objects[key] = lock


def report(number: int, lease: Lease, kind: str, field: str) -> None:
    # This must not refer to the lease. Otherwise, `drop` would have no effect.
    notice = getattr(lease, kind)

    async def wait() -> None:
        await notice
        write(**{kind: number, field: notice.reason})

    asyncio.run_coroutine_threadsafe(wait(), notices)


def overlaps_of(lease: Lease, earlier: list[Lease]) -> int:
    """Works with a lock. An earlier handle that is valid or has this fence counts as inside."""
    others = list(earlier)
    earlier.append(lease)
    overlaps = sum(other.is_valid() or other.fence >= lease.fence for other in others)
    time.sleep(0.005)
    return overlaps + (earlier[-1] is not lease)


def count(command: Fields) -> Fields:
    lock = client.lock(command["name"])
    earlier = []

    def work(number: int) -> int:
        if number % 2:
            with lock as lease:
                return overlaps_of(lease, earlier)
        # One thread acquires for all, as with `run_in_executor`.
        lease = pool.submit(lock.acquire).result()
        try:
            return overlaps_of(lease, earlier)
        finally:
            lease.release()

    with ThreadPoolExecutor(1) as pool, ThreadPoolExecutor(command["tasks"]) as threads:
        return {"overlaps": sum(threads.map(work, range(command["tasks"] * command["rounds"])))}


async def count_async(command: Fields) -> Fields:
    lock = client.lock(command["name"])
    earlier = []

    async def work() -> int:
        overlaps = 0
        for _ in range(command["rounds"]):
            async with lock as lease:
                overlaps += await asyncio.to_thread(overlaps_of, lease, earlier)
        return overlaps

    return {"overlaps": sum(await asyncio.gather(*(work() for _ in range(command["tasks"]))))}


def block(command: Fields) -> None:
    # The functions of a `PyDLL` keep the GIL.
    sleep = ctypes.PyDLL(None).usleep
    for _ in range(command["steps"]):
        sleep(command["ms"] * 1000)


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
        number = command["id"]
        with borrow(command) as lock:
            waits[number] = lock
            try:
                lease = leases[number] = lock.acquire()
            finally:
                del waits[number]
        report(number, lease, "lost", "why")
        report(number, lease, "revoked", "reason")
        return describe(lease)
    if do == "count":
        return count(command)
    if do == "state":
        return {"valid": leases[of].is_valid(), **describe(leases[of])}

    if do == "cancel":
        if waiting := waits.get(of):
            waiting.cancel()
    elif do == "release":
        leases[of].release()
    elif do == "drop":
        del leases[of]
        objects.clear()
        gc.collect()
    elif do == "complete":
        leases[of].complete(command["period_ms"] / 1000)
    elif do == "save":
        leases[of].save(command["text"])
    elif do == "clear":
        leases[of].clear_checkpoint()
    elif do == "finish":
        leases[of].save_and_release(command["text"])
    elif do == "observe":
        for leader in client.observe(command["name"]):
            if (leader.value if leader else "") == command["value"]:
                break
    elif do == "block":
        block(command)
    elif do == "close":
        client.close()
    return {}


def run_threads() -> None:
    def answer(command: Fields) -> None:
        try:
            fields = run(command["do"], command.get("of", 0), command)
        except Exception as error:
            fields = failure(error)
        write(id=command["id"], **fields)

    def release(lease: Lease) -> None:
        with suppress(Error):
            lease.release()

    for line in sys.stdin:
        threading.Thread(target=answer, args=(json.loads(line),)).start()
    with ThreadPoolExecutor(64) as threads:
        threads.map(release, list(leases.values()))
    client.close()


async def hold(
    command: Fields, granted: "asyncio.Future[int]", end: "asyncio.Future[Fields]"
) -> None:
    number = command["id"]
    try:
        with borrow(command) as lock:
            async with lock as lease:
                leases[number] = lease
                granted.set_result(describe(lease))
                report(number, lease, "revoked", "reason")
                if (period_ms := (await asyncio.shield(end)).get("period_ms")) is not None:
                    await asyncio.to_thread(lease.complete, period_ms / 1000)
    except LockLost as error:
        write(lost=number, why=str(error))
        raise


async def run_async(do: str, of: int, command: Fields) -> Fields:
    if do == "worker":
        return await asyncio.to_thread(work_in_fork, command["name"])
    if do in ("lock", "campaign"):
        granted, end = (asyncio.get_running_loop().create_future() for _ in range(2))
        task = asyncio.create_task(hold(command, granted, end))
        tasks[command["id"]] = task, end
        await asyncio.wait({task, granted}, return_when=asyncio.FIRST_COMPLETED)
        if not granted.done():
            await task
        return granted.result()
    if do == "count":
        return await count_async(command)
    if do == "observe":
        async for leader in client.observe(command["name"]):
            if (leader.value if leader else "") == command["value"]:
                return {}
    if do in ("state", "block", "close"):
        return run(do, of, command)

    task, end = tasks[of]
    if do in ("release", "complete"):
        if end.done() or task.done():
            return await asyncio.to_thread(run, do, of, command)
        end.set_result(command)
        await task
    elif do == "save":
        await leases[of].asave(command["text"])
    elif do == "clear":
        await leases[of].aclear_checkpoint()
    elif do == "finish":
        await leases[of].asave_and_release(command["text"])
    elif do == "drop":
        # A task that is no longer needed is cancelled.
        task.cancel()
        del leases[of]
        return {"destructor": True}
    elif do == "cancel" and of not in leases:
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
    client.close()


if __name__ == "__main__":
    if sys.argv[1:] == ["async"]:
        asyncio.run(run_tasks())
    else:
        run_threads()
