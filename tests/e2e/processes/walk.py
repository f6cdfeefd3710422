"""Application for `test_walk.py` that creates every shared primitive at module level.

Each line on stdin, such as "fork exit 3", says where to use the primitives (here, in a forked
worker) and how to exit. The application replies with one line: the number of uses, or the error.
"""

import asyncio
import multiprocessing
import os
import sys
import threading
import time

from raft.shared import Shared

shared = Shared()  # by RAFT_SOCKET
report, mailer = shared.lock("report", ttl=3), shared.semaphore("mailer", 2, ttl=3)
visits, mails = shared.counter("visits"), shared.queue("mails")
limit = shared.rate_limit("page", 1000, per=60)
flags = shared.dict("flags").copy()
due = []
job = shared.run_on_one("clean", lambda turn: due.append(turn.due), every=1, ttl=3)


def look(number: int) -> None:
    """Wait until the copy has what was set before."""
    until = time.monotonic() + 10
    while flags.get("number") != number:
        if time.monotonic() > until:
            raise AssertionError(f"a copy has {flags.get('number')} after 10 s, not {number}")
        time.sleep(0.01)


def use(end: str, number: int) -> None:
    """Use all parts, and end."""
    look(number)
    limit.hit()
    with report as turn, mailer:
        turn.check()
        mails.put(number)
        with mails.take(wait=10) as mail:
            shared.dict("mails").set(str(mail.value), mail.tries, ttl=60)
        visits.add()
        finish(end)


def finish(end: str) -> None:
    if end == "exit":
        sys.exit(0)
    if end == "error":
        raise ZeroDivisionError
    if end == "interrupt":
        raise KeyboardInterrupt


async def use_in_task(end: str, number: int) -> None:
    await asyncio.to_thread(look, number)
    await shared.aio.rate_limit("page", 1000, per=60).hit()
    async with report, mailer:
        await shared.aio.queue("mails").put(number)
        async with shared.aio.queue("mails").take(wait=10) as mail:
            await shared.aio.dict("mails").set(str(mail.value), mail.tries, ttl=60)
        await shared.aio.counter("visits").add()
        finish(end if end == "error" else "")  # the others end the loop


def guarded(end: str, number: int) -> None:
    try:
        use(end, number)
    except ZeroDivisionError, KeyboardInterrupt, SystemExit:
        pass


def walk(place: str, end: str, number: int) -> int:
    """Have the parts used in a place; return how often."""
    if place == "threads":
        threads = [threading.Thread(target=guarded, args=(end, number)) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return 4
    if place == "tasks":

        async def main() -> None:
            tasks = [use_in_task(end, number) for _ in range(4)]
            for found in await asyncio.gather(*tasks, return_exceptions=True):
                if found is not None and not isinstance(found, ZeroDivisionError):
                    raise found

        asyncio.run(main())
        return 4
    workers = multiprocessing.get_context(place)
    processes = [workers.Process(target=guarded, args=(end, number)) for _ in range(2)]
    with report:  # which is of this process alone
        for process in processes:
            process.start()
        time.sleep(0.2)
        report.check()
    for process in processes:
        process.join()
        if process.exitcode:
            raise AssertionError(f"a worker ended with {process.exitcode}")
    return 2


if __name__ == "__main__":
    for line in sys.stdin:
        place, end, number = line.split()
        try:
            print(walk(place, end, int(number)), len(due), flush=True)
        except BaseException as error:  # noqa: BLE001 - the test says what was wrong
            print(f"{place} {end}: {type(error).__name__}: {error}", flush=True)
    os._exit(0)
