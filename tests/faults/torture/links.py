"""Fault-injecting proxies for the torture test: one per directed link, all in one process.

    python -m tests.faults.torture.links SERVERS FOLDER

SERVERS is a JSON object {id: host:port}. FOLDER is a directory in which to record all traffic, or
"". The process reads one JSON command per line and replies to each: {from: {to: port}} for `ports`,
and null for all others.

Traffic from server `a` to server `b` consists of requests on connections that `a` dialed and
responses on connections that `b` dialed. Blocking that direction holds up both. As with real TCP,
blocked data is delayed but not lost. `cut` closes the connections.
"""

import asyncio
import itertools
import json
import sys
import threading
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from benchmarks.bench_apply import Node

CHUNK = 64 * 1024
ANSWER_SECONDS = 30.0
Pair = tuple[str, str]  # (from, to)


class Way:
    """What one server says to one other."""

    def __init__(self) -> None:
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.delay = 0.0  # seconds for each piece
        self.closes_at = b""

    async def carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, record: Path | None
    ) -> None:
        """Copy until the end of the stream, to a file as well if there is one."""
        while data := await reader.read(CHUNK):
            if record is not None:
                with record.open("ab") as file:
                    file.write(data)
            if self.closes_at and self.closes_at in data:
                self.is_open.clear()
            if self.delay:
                await asyncio.sleep(self.delay)
            await self.is_open.wait()
            writer.write(data)
            await writer.drain()


class Proxies:
    """A listener for each directed link, and the connections that came through it."""

    def __init__(self, servers: dict[str, str], folder: Path | None) -> None:
        self._servers = servers
        self._folder = folder  # for what is said on each connection
        self._numbers = itertools.count()
        self._ports: dict[str, dict[str, int]] = {name: {} for name in servers}
        self._ways: dict[Pair, Way] = {}
        self._writers: defaultdict[Pair, set[asyncio.StreamWriter]] = defaultdict(set)

    async def listen(self) -> None:
        """Open all listeners."""
        pairs = [(a, b) for a in self._servers for b in self._servers if a != b]
        self._ways = {pair: Way() for pair in pairs}
        for pair in pairs:
            server = await asyncio.start_server(self._acceptor(pair), "127.0.0.1", 0)
            self._ports[pair[0]][pair[1]] = server.sockets[0].getsockname()[1]

    def _acceptor(self, pair: Pair) -> Any:
        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writers = self._writers[pair]
            writers.add(writer)
            ends = [writer]
            try:
                there, back = self._ways[pair], self._ways[pair[::-1]]
                await there.is_open.wait()  # nobody answers a call that does not arrive
                await back.is_open.wait()
                host, _, port = self._servers[pair[1]].rpartition(":")
                far_reader, far_writer = await asyncio.open_connection(host, int(port))
                ends.append(far_writer)
                writers.add(far_writer)
                request, answer = self._files(pair)
                tasks = [
                    asyncio.ensure_future(there.carry(reader, far_writer, request)),
                    asyncio.ensure_future(back.carry(far_reader, writer, answer)),
                ]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
            except OSError:
                pass  # the far end is down, or has closed
            finally:
                for end in ends:
                    writers.discard(end)
                    end.transport.abort()

        return accepted

    def _files(self, pair: Pair) -> tuple[Path, Path] | tuple[None, None]:
        if self._folder is None:
            return None, None
        name = f"{'-'.join(pair)}-{next(self._numbers)}"
        files = self._folder / f"{name}.request", self._folder / f"{name}.answer"
        for file in files:
            file.touch()
        return files

    def obey(self, order: dict[str, Any]) -> dict[str, dict[str, int]] | None:
        """Carry out one order."""
        what = order["do"]
        if what == "ports":
            return self._ports
        if what == "heal":
            for way in self._ways.values():
                way.is_open.set()
                way.delay, way.closes_at = 0.0, b""
            return None
        for pair in map(tuple, order["pairs"]):
            way = self._ways[pair]
            if what == "close":
                way.is_open.clear()
            elif what == "close_at":
                way.closes_at = order["text"].encode()
            elif what == "slow":
                way.delay = order["delay"]
            elif what == "cut":
                for writer in list(self._writers[pair]):
                    writer.transport.abort()
            else:
                raise ValueError(f"unknown order {what}")
        return None


async def run(servers: dict[str, str], folder: Path | None) -> None:
    """Serve until standard input ends."""
    proxies = Proxies(servers, folder)
    await proxies.listen()
    orders = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(orders), sys.stdin
    )
    while line := await orders.readline():
        print(json.dumps(proxies.obey(json.loads(line))), flush=True)


class Links:
    """The bench's end of the process; use it with `with`."""

    def __init__(self, servers: dict[str, str], record: Path | None = None) -> None:
        """Start the process; `record` is a folder for what is said on each connection."""
        program = (sys.executable, "-m", "tests.faults.torture.links")
        self._process = Node(*program, json.dumps(servers), str(record or ""))
        self.ports: dict[str, dict[str, int]] = self._order(do="ports")

    def __enter__(self) -> Links:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.stop()

    def close(self, pairs: Iterable[Pair]) -> None:
        """Hold up all that travels these ways."""
        self._order(do="close", pairs=list(pairs))

    def close_at(self, pairs: Iterable[Pair], text: str) -> None:
        """Close each of these ways just before it would carry `text`."""
        self._order(do="close_at", pairs=list(pairs), text=text)

    def slow(self, pairs: Iterable[Pair], delay: float) -> None:
        """Let each piece take so many seconds more."""
        self._order(do="slow", pairs=list(pairs), delay=delay)

    def cut(self, pairs: Iterable[Pair]) -> None:
        """End all connections that were dialed along these ways."""
        self._order(do="cut", pairs=list(pairs))

    def heal(self) -> None:
        """Open all ways, at full speed."""
        self._order(do="heal")

    def _order(self, **order: Any) -> Any:
        """Give the process a while to answer; one that hangs is killed, which ends the wait."""
        timer = threading.Timer(ANSWER_SECONDS, self._process.child.kill)
        timer.start()
        try:
            return self._process.ask(**order)
        finally:
            timer.cancel()


if __name__ == "__main__":
    asyncio.run(run(json.loads(sys.argv[1]), Path(sys.argv[2]) if sys.argv[2] else None))
