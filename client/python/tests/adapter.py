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
from concurrent.futures import CancelledError, ThreadPoolExecutor
from typing import Any

from lockring import Client, Lock, LockLost, LockTimeout

Fields = dict[str, Any]

FILES = {"token_file": "TOKEN_FILE", "cafile": "CACERT", "certfile": "CERT", "keyfile": "KEY"}
files = {name: os.environ.get(f"LOCKRING_{variable}") for name, variable in FILES.items()}
client = Client(os.environ["LOCKRING_ENDPOINTS"], **files)
#: Waits for the notices of all locks.
notices = asyncio.new_event_loop()
threading.Thread(target=notices.run_forever, daemon=True).start()
locks: dict[int, Lock] = {}
#: The tasks that have locks, and what lets them release these.
tasks: dict[int, tuple["asyncio.Task[None]", "asyncio.Future[Fields]"]] = {}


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
    times = {name[:-3]: ms / 1000 for name, ms in command.items() if name.endswith("_ms")}
    if command["do"] == "campaign":
        lock = client.campaign(command["name"], command.get("value", ""), **times)
    else:
        lock = client.lock(
            command["name"],
            *command.get("others", []),
            timeout=times.pop("wait", None),
            shared=command.get("shared", False),
            permits=command.get("permits"),
            **times,
        )
    locks[command["id"]] = lock
    return lock


def report(number: int, lock: Lock, kind: str, field: str) -> None:
    # This must not refer to the lock. Otherwise, `drop` would have no effect.
    notice = getattr(lock, kind)

    async def wait() -> None:
        await notice
        write(**{kind: number, field: notice.reason})

    asyncio.run_coroutine_threadsafe(wait(), notices)


def count(command: Fields) -> Fields:
    lock, inside = client.lock(command["name"]), []

    def work(_: int) -> int:
        with lock:
            inside.append(lock.fence)
            time.sleep(0.005)
            return len(inside) - 1 + (inside.pop() != lock.fence)

    with ThreadPoolExecutor(command["tasks"]) as threads:
        return {"overlaps": sum(threads.map(work, range(command["tasks"] * command["rounds"])))}


async def count_async(command: Fields) -> Fields:
    lock, inside = client.lock(command["name"]), []

    async def work() -> int:
        overlaps = 0
        for _ in range(command["rounds"]):
            async with lock:
                inside.append(lock.fence)
                await asyncio.sleep(0.005)
                overlaps += len(inside) - 1 + (inside.pop() != lock.fence)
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
        if not (lock := create(command)).acquire():
            return {"held": True}
        report(command["id"], lock, "lost", "why")
        report(command["id"], lock, "revoked", "reason")
        return {"fence": lock.fence}
    if do == "count":
        return count(command)
    if do == "state":
        return {"valid": locks[of].is_valid()}
    if do == "cancel":
        locks[of].cancel()
    elif do == "release":
        locks[of].release()
    elif do == "drop":
        del locks[of]
        gc.collect()
    elif do == "complete":
        locks[of].complete(command["period_ms"] / 1000)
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

    for line in sys.stdin:
        threading.Thread(target=answer, args=(json.loads(line),)).start()
    client.close()


async def hold(number: int, granted: "asyncio.Future[int]", end: "asyncio.Future[Fields]") -> None:
    try:
        async with locks[number] as lock:
            granted.set_result(lock.fence)
            report(number, lock, "revoked", "reason")
            if period_ms := (await asyncio.shield(end)).get("period_ms"):
                await asyncio.to_thread(lock.complete, period_ms / 1000)
    except LockLost as error:
        write(lost=number, why=str(error))
        raise


async def run_async(do: str, of: int, command: Fields) -> Fields:
    if do == "worker":
        return await asyncio.to_thread(work_in_fork, command["name"])
    if do in ("lock", "campaign"):
        create(command)
        granted, end = (asyncio.get_running_loop().create_future() for _ in range(2))
        task = asyncio.create_task(hold(command["id"], granted, end))
        tasks[command["id"]] = task, end
        await asyncio.wait({task, granted}, return_when=asyncio.FIRST_COMPLETED)
        if not granted.done():
            await task
        return {"fence": granted.result()}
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
        end.set_result(command)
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
    client.close()


if __name__ == "__main__":
    if sys.argv[1:] == ["async"]:
        asyncio.run(run_tasks())
    else:
        run_threads()
