"""Run a mixed load on real threads, on nodes and clients, through a transfer and a shutdown.

The simulator has no real threads, so it cannot see a data race or a broken contract of the standard
library. This program checks every result and callback, their order, the threads and the memory. It
runs in a process of its own, in which full garbage collections stay on.

Exit status: 0 on success, 1 if a check failed.
"""

import argparse
import asyncio
import faulthandler
import gc
import itertools
import logging
import os
import sys
import tempfile
import threading
import traceback
from array import array
from collections import defaultdict
from concurrent import futures
from contextlib import ExitStack, suppress
from functools import partial

from examples.ports import free_address
from raft import Config, InmemSink, NotAppliedError, RaftClient, RaftError, RaftState, open_node
from raft.endpoint import Endpoint
from raft.sessions import ExactlyOnce
from raft.testing.cluster import wait_for
from tests.faults.races import locksets
from tests.patching import Change, inject

BATCH = 1000
TIMEOUT = 60.0  # seconds, for any one step
MAX_THREADS = 130  # three nodes, their clients and the load have about 90
MAX_KEPT_BLOCKS = 8 * BATCH  # one for each command of a round; new connections take 3,000

# Each is a race, and a pattern for the message of the check that must catch it.
PLANTS = {
    "commitment": (
        Change("Commitment.match", "with self._lock:", "if True:"),
        r"Commitment\.\w+ has no common lock",
    ),
    "log": (
        Change("RaftLog.replace_suffix", "with self._lock:", "if True:"),
        r"RaftLog\.\w+ has no common lock",
    ),
    "wait": (
        Change("Future._state", "self._wait_state is not None", "False"),
        "wait returned|as_completed",
    ),
    "callbacks": (
        Change("Events.run_callback", "if self._has_exited:", "if True:"),
        "callbacks",
    ),
}


def check(condition, message):
    """End the process at the first failure, because a broken node may never shut down."""
    if not condition:
        print("FAULT:", message, flush=True)
        os._exit(1)


class FailOnTraceback(logging.Handler):
    def emit(self, record):
        error = record.exc_info[1] if record.exc_info else None
        check(isinstance(error, RaftError | OSError | None), self.format(record))


class Ledger:
    """Stores numbers in an array, so that the state adds no memory blocks."""

    def __init__(self):
        self.numbers = array("q")

    def apply(self, log):
        self.numbers.append(int(log.data))
        return len(self.numbers)

    def query(self, question):
        return len(self.numbers)

    def snapshot(self):
        return self.numbers.tobytes()

    def restore(self, reader):
        self.numbers = array("q", reader.read())


def by_result(batch):
    for future in batch:
        future.exception(TIMEOUT)


def by_wait(batch):
    check(not futures.wait(batch, TIMEOUT).not_done, "wait returned before all were done")


def by_as_completed(batch):
    yielded = list(futures.as_completed(batch, TIMEOUT))
    check(sorted(yielded, key=id) == sorted(batch, key=id), "as_completed miscounted")


def by_asyncio(batch):
    async def gather():
        return await asyncio.gather(*map(asyncio.wrap_future, batch), return_exceptions=True)

    expected = asyncio.run(asyncio.wait_for(gather(), TIMEOUT))
    check(expected == [future.response() for future in batch], "asyncio gave other outcomes")


class Load:
    """Sends commands from many threads, and records what became of each."""

    def __init__(self, nodes, clients):
        self.nodes, self.clients = nodes, clients
        self.lock = threading.Lock()  # guards the attributes below
        self.numbers = itertools.count()
        self.acknowledged, self.positions, self.refused = array("q"), array("q"), array("q")
        self.callback_threads = defaultdict(set)
        self.is_closing = False

    def leader(self):
        """Return the leader and its client, or the first node and its client if there is none."""
        roles = [node.state() for node in self.nodes]
        place = roles.index(RaftState.LEADER) if RaftState.LEADER in roles else 0
        return self.nodes[place], self.clients[place]

    def next_number(self):
        with self.lock:
            return next(self.numbers)

    def record(self, number, outcome):
        check(isinstance(outcome, int | RaftError), f"a command gave {outcome!r}")
        with self.lock:
            if isinstance(outcome, int):
                self.acknowledged.append(number)
                self.positions.append(outcome)
            elif isinstance(outcome, NotAppliedError):
                self.refused.append(number)

    def submit(self, target, count):
        """Send commands with two callbacks each. Return their futures, and the callbacks' log."""
        batch, called = {}, []

        def callback(number, turn, future):
            check(future.done(), "callbacks ran before their future was done")
            called.append((number, turn))
            with self.lock:
                if not self.is_closing:
                    self.callback_threads[target].add(threading.current_thread())

        for _ in range(count):
            number = self.next_number()
            batch[number] = target.apply(b"%d" % number, TIMEOUT)
            for turn in range(2):
                batch[number].add_done_callback(partial(callback, number, turn))
        return batch, called

    def send_batch(self, wait, is_client):
        node, client = self.leader()
        batch, called = self.submit(client if is_client else node, BATCH)
        wait(list(batch.values()))
        check(all(each.done() for each in batch.values()), f"{wait.__name__} returned early")
        wait_for(lambda: len(called) >= 2 * BATCH, TIMEOUT, what="the callbacks")
        self.check_batch(batch, called)

    def check_batch(self, batch, called):
        expected = [(number, turn) for number in batch for turn in range(2)]
        check(sorted(called) == expected, "callbacks were lost or repeated")
        for number, future in batch.items():
            self.record(number, future.response())
        applied = {number: each.result() for number, each in batch.items() if not each.exception()}
        check(list(applied.values()) == sorted(applied.values()), "commands were reordered")
        order = [each for each in called if each[0] in applied]
        check(order == sorted(order), "callbacks were reordered")
        check(all(len(each) == 1 for each in self.threads()), "callbacks ran on several threads")

    def threads(self):
        with self.lock:
            return list(self.callback_threads.values())

    def call_and_read(self, writer, reader):
        for _ in range(10):
            number = self.next_number()
            try:
                position = writer.call(b"%d" % number, TIMEOUT)
            except RaftError as error:
                check(self.is_closing, f"a call failed: {error!r}")
                return self.record(number, error)
            self.record(number, position)
            try:
                check(reader.query(b"", TIMEOUT) >= position, "a read missed a write")
            except RaftError as error:
                check(self.is_closing, f"a query failed: {error!r}")

    def inspect(self):
        for node in self.nodes:
            check(node.failure is None, f"a node has halted: {node.failure!r}")
            with suppress(RaftError):
                node.stats(), node.peers(), node.history(), node.explain()
                node.snapshot().exception(TIMEOUT)

    def run_round(self, event=lambda: None):
        """Run every kind of work at once, and `event` once commands are being applied."""
        waits = by_result, by_wait, by_as_completed, by_asyncio
        targets = self.nodes + self.clients
        works = [partial(self.send_batch, *each) for each in itertools.product(waits, (0, 1))]
        for writer, reader in zip(targets, reversed(targets), strict=True):
            works.append(partial(self.call_and_read, writer, reader))
        start = self.nodes[0].last_index()

        def interrupt():
            wait_for(lambda: self.nodes[0].last_index() > start + 50, TIMEOUT, what="commands")
            event()

        threads = [threading.Thread(target=work) for work in (*works, self.inspect, interrupt)]
        for thread in threads:
            thread.start()
        for thread in threads:
            while thread.is_alive():
                count = threading.active_count()
                check(count <= MAX_THREADS, f"{count} threads are running")
                thread.join(0.01)

    def transfer(self):
        def succeeds():
            return self.leader()[0].leadership_transfer().exception(TIMEOUT) is None

        wait_for(succeeds, TIMEOUT, what="a transfer")

    def close(self):
        """Close the leader's client and node amid the load. Each must finish its callbacks."""
        node, client = self.leader()
        with self.lock:
            self.is_closing = True
        for target, close in (client, client.close), (node, lambda: node.shutdown().result()):
            batch, called = self.submit(target, BATCH // 4)
            close()
            self.check_batch(batch, called.copy())

    def check_ledgers(self, ledgers):
        longest = max((ledger.numbers for ledger in ledgers), key=len)
        for ledger in ledgers:
            check(ledger.numbers == longest[: len(ledger.numbers)], "the servers differ")
        check(len(set(longest)) == len(longest), "a command was applied twice")
        check(set(longest).isdisjoint(self.refused), "a refused command was applied")
        stored = array("q", (longest[position - 1] for position in self.positions))
        check(stored == self.acknowledged, "a result does not belong to its command")
        check(len(stored) > 2 * BATCH, f"only {len(stored)} commands succeeded")


def allocated_blocks(load):
    """Count the memory blocks in use, after compaction has emptied the caches of the log."""
    load.nodes[0].call(b"%d" % load.next_number(), TIMEOUT)
    for node in load.nodes:
        node.read_barrier(TIMEOUT).result(TIMEOUT)
    load.inspect()
    # Without the GIL, thousands of dead blocks can outlast the first collection.
    counts = []
    while len(counts) < 2 or counts[-1] < counts[-2]:
        gc.collect()
        counts.append(sys.getallocatedblocks())
    return min(counts)


def run(folder, rounds, checks_locks):
    members = {f"n{number}": free_address() for number in (1, 2, 3)}
    ledgers = [Ledger() for _ in members]
    # The metrics keep one interval, and the logs few entries, so that neither looks like a leak.
    config = Config(metrics=InmemSink(1e6, 1e6), trailing_logs=10, recent_log_bytes=10_000)
    nodes, clients = [], []
    if checks_locks:
        locksets.track_locks()
    with ExitStack() as stack:
        for name, ledger in zip(members, ledgers, strict=True):
            node = open_node(f"{folder}/{name}", ExactlyOnce(ledger), name, members, config=config)
            nodes.append(stack.enter_context(node))
            stack.enter_context(Endpoint(node, f"unix://{folder}/{name}.sock"))
            clients.append(stack.enter_context(RaftClient(f"unix://{folder}/{name}.sock")))
        load = Load(nodes, clients)
        load.call_and_read(nodes[0], clients[0])
        if checks_locks:
            locksets.watch_assignments(lambda name: check(False, f"{name} has no common lock"))
        load.run_round()
        before = allocated_blocks(load)
        for _ in range(rounds):
            load.run_round(load.transfer)
        kept = allocated_blocks(load) - before
        check(kept < MAX_KEPT_BLOCKS, f"{kept} more memory blocks are in use")
        load.run_round(load.close)
    load.check_ledgers(ledgers)
    wait_for(
        lambda: not any(each.name.startswith("raft-") for each in threading.enumerate()),
        TIMEOUT,
        what="the exit of all threads",
    )
    print(f"acknowledged={len(load.acknowledged)} refused={len(load.refused)} kept_blocks={kept}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=1, help="each has a transfer")
    parser.add_argument("--switch-interval", type=float, default=sys.getswitchinterval())
    parser.add_argument("--locks", action="store_true", help=locksets.__doc__.splitlines()[0])
    parser.add_argument("--plant", choices=PLANTS, help="add a race, which must be caught")
    options = parser.parse_args()
    faulthandler.enable()
    faulthandler.dump_traceback_later((3 + options.rounds) * TIMEOUT, exit=True)
    logging.getLogger().addHandler(FailOnTraceback())
    threading.excepthook = lambda _: check(False, traceback.format_exc())
    if options.plant:
        inject([PLANTS[options.plant][0]])
    sys.setswitchinterval(options.switch_interval)
    with tempfile.TemporaryDirectory() as folder:
        run(folder, options.rounds, options.locks)


if __name__ == "__main__":
    main()
