"""Fuzz the listeners. `make faults NAME=fuzz ARGS="--inputs n"` sends n inputs for each protocol.

No input may kill a thread or the node, leak a connection, use disproportionate memory, or prevent a
well-behaved peer from being served. Inputs run in batches of 100, each with its own seed and a
fresh node. A failure prints the command that reproduces its batch.

Exit status: 0 on success, 1 if a check failed.
"""

import argparse
import logging
import math
import multiprocessing
import random
import resource
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial

from tests.faults.fuzz.costs import MEMORY_BASE, MEMORY_FACTOR, Costs
from tests.faults.fuzz.grpc_calls import GRPCInputs, GRPCTarget
from tests.faults.fuzz.hashicorp import HashicorpInputs, HashicorpTarget
from tests.faults.fuzz.inputs import Inputs
from tests.faults.fuzz.listener import CriticalRecords, Target, ViolationError
from tests.faults.fuzz.secret import SecretTarget
from tests.faults.fuzz.streams import StreamTarget
from tests.faults.fuzz.tls import TLSTarget

BATCH = 100
BATCHES_IN_A_PROCESS = 500
LONGEST_PROCESS = 900  # seconds; usually half a minute
MEASURED_EVERY = 10  # one input of so many is watched for its time, another for its memory
ADDRESS_SPACE = 2 << 30  # bytes that the whole program may map

NODES: dict[str, tuple[type[Inputs], type[Target]]] = {
    "native": (Inputs, Target),
    "hashicorp": (HashicorpInputs, HashicorpTarget),
    "grpc": (GRPCInputs, GRPCTarget),
}
STREAMS: dict[str, Callable[[], StreamTarget]] = {"tls": TLSTarget, "secret": SecretTarget}


class StallError(ViolationError):
    """One call into C took longer than an input may block other threads."""


def node_batch(
    chance: random.Random,
    critical: CriticalRecords,
    costs: Costs | None = None,
    *,
    protocol: str = "native",
) -> Counter[str]:
    """Feed one batch to a node by one of the protocols; return how far the inputs got."""
    costs = costs or Costs()
    make_inputs, make_target = NODES[protocol]
    inputs = make_inputs(chance)
    halts = 0
    with closing(make_target(chance)) as target:
        for number in range(BATCH):
            data = inputs.draw()
            try:
                halts += feed_measured(target.feed, data, number, costs)
                target.check_service()
                if critical.texts:
                    raise ViolationError(critical.texts[0])
            except ViolationError as error:
                raise type(error)(f"input {number}: {error}\n{data[:600].hex()}") from error
    return Counter(requests=target.requests, successes=target.successes, halts=halts)


def feed_measured(feed: Callable[[bytes], bool], data: bytes, number: int, costs: Costs) -> bool:
    """Feed, and raise when that cost others more than an input may."""
    if number % MEASURED_EVERY == 0:
        before, costs.peak_memory = costs.peak_memory, 0
        with costs.measuring_memory():
            halted = feed(data)
        if costs.peak_memory > MEMORY_BASE + MEMORY_FACTOR * len(data):
            raise ViolationError(f"{len(data)} bytes took {costs.peak_memory} bytes of memory")
        costs.peak_memory = max(before, costs.peak_memory)
        return halted
    if number % MEASURED_EVERY == 1:
        with costs.measuring_time():
            halted = feed(data)
        if costs.longest_stall > costs.stall_limit:
            raise StallError(f"{len(data)} bytes stood all threads still: {costs}")
        return halted
    return feed(data)


def stream_batch(
    chance: random.Random, critical: CriticalRecords, target: StreamTarget
) -> Counter[str]:
    """Feed one batch to a listener that wants a proof first."""
    for number in range(BATCH):
        data = target.draw(chance)
        try:
            target.feed(data)
            if critical.texts:
                raise ViolationError(critical.texts[0])
        except ViolationError as error:
            raise ViolationError(f"input {number}: {error}\n{data[:600].hex()}") from error
    target.check_service()
    return Counter()


Feed = Callable[[random.Random, Costs], Counter[str]]


def feed_batch(feed: Feed, seed: str, costs: Costs) -> Counter[str]:
    """Feed one batch. If it stalls, measure it again.

    A virtual machine charges a thread for the time in which its host ran something else. Only a
    stall that the inputs cause comes back with the same inputs.
    """
    before = costs.longest_stall, costs.stalled_by
    try:
        return feed(random.Random(seed), costs)
    except StallError:
        costs.longest_stall, costs.stalled_by = before
        return feed(random.Random(seed), costs) + Counter(measured_again=1)


def fuzz(protocol: str, batches: range, seed: int, feed: Feed) -> bool:
    """Feed batches; print the figures, and tell whether something was found."""
    begun, done, found = time.monotonic(), 0, False
    figures: Counter[str] = Counter()
    costs = Costs()
    for first in range(0, len(batches), BATCHES_IN_A_PROCESS):
        some = batches[first : first + BATCHES_IN_A_PROCESS]
        work = partial(_feed_some, protocol, some, seed, feed, costs)
        count, part, found, costs = in_child(work) if protocol in NODES else work()
        done, figures = done + count, figures + part
        if found:
            break
    seconds = time.monotonic() - begun
    reached = "".join(f" {name}={count}" for name, count in figures.items())
    print(
        f"{protocol}: inputs={done}{reached} seconds={seconds:.0f}"
        f" rate={done / seconds:.0f}/s violations={int(found)}"
        f" {costs if protocol in NODES else ''}"
    )
    return found


def _feed_some(
    protocol: str, batches: range, seed: int, feed: Feed, costs: Costs
) -> tuple[int, Counter[str], bool, Costs]:
    done, figures = 0, Counter[str]()
    for batch in batches:
        try:
            figures += feed_batch(feed, f"{protocol}/{seed}/{batch}", costs)
        except ViolationError as error:
            print(f"VIOLATION {protocol}: {error}")
            print(
                "repeat it with: python -m tests.faults.fuzz.run"
                f" --protocol {protocol} --seed {seed} --batch {batch}",
                flush=True,
            )
            return done, figures, True, costs
        done += BATCH
    return done, figures, False, costs


def in_child[T](work: Callable[[], T]) -> T:
    """Run something in a process of its own, and return what it returns.

    Nodes that were given up leave greenlets that wait for ever, and nobody collects those.
    """
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe(duplex=False)
    child = context.Process(target=lambda: theirs.send(work()))
    child.start()
    theirs.close()
    try:
        if not ours.poll(LONGEST_PROCESS):
            child.kill()
            raise SystemExit(f"the process that was fed hangs: no answer in {LONGEST_PROCESS} s")
        answer: T = ours.recv()
    except EOFError:
        raise SystemExit("the process that was fed has died: see above") from None
    finally:
        child.join()
    return answer


def main() -> int:
    """Run as the command line says."""
    parser = argparse.ArgumentParser(
        prog="make faults NAME=fuzz", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--inputs", type=int, default=100_000, help="for each protocol")
    parser.add_argument("--protocol", nargs="+", default=[*NODES, *STREAMS])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--batch", type=int, help="only this one")
    parser.add_argument("--first", type=int, default=0, help="the batch with which to begin")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE, ADDRESS_SPACE))
    logging.getLogger().addHandler(critical := CriticalRecords())
    logging.getLogger().setLevel(logging.CRITICAL)
    batches = range(options.first, options.first + math.ceil(options.inputs / BATCH))
    if options.batch is not None:
        batches = range(options.batch, options.batch + 1)
    found: list[bool] = []
    for name in NODES.keys() & options.protocol:
        feed = partial(node_batch, protocol=name)
        # A call of gRPC takes ten times as long.
        some = batches[:: 10 if name == "grpc" else 1]
        found.append(fuzz(name, some, options.seed, lambda c, k, f=feed: f(c, critical, k)))
    for name in STREAMS.keys() & options.protocol:
        with closing(STREAMS[name]()) as stream:
            feed = partial(stream_batch, critical=critical, target=stream)
            found.append(fuzz(name, batches, options.seed, lambda c, _, f=feed: f(c)))
    return 1 if any(found) else 0


if __name__ == "__main__":
    sys.exit(main())
