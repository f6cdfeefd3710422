"""Runs random commands, and compares the state with that of a copy which skips the failed ones.

The copy is restored from a snapshot now and then, and proves no refusal. It must still agree.

Run `python -m tests.unit.state.random_commands CALLS` for a longer search.
"""

import io
import random
import sys
from collections import Counter
from unittest.mock import patch

import pytest

from raft.state.writes import Proof
from tests.unit.state.graphs import entry
from tests.unit.state.versions import load

PRELUDE = """
import bisect, contextlib, functools, heapq, json, operator
from collections import OrderedDict, defaultdict
from heapq import heappush as push
from ipaddress import IPv4Network

def add_to(items, n): items.append(n)
def check(n):
    if n % 3 == 0: raise ValueError(n)
def add_by_default(items, n, add=list.append): add(items, n)
def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs): return function(*args, **kwargs)
    return wrapper
@contextlib.contextmanager
def counted(machine):
    try: yield
    finally: machine.total += 1
TABLE = {"add": add_to, "push": push}
APPEND = functools.partial(list.append)

class Helper:
    def __init__(self, items): self.items = items
    def __getitem__(self, n): self.items.append(n)
    def run(self, n): self.items.insert(0, n)

class Refusal(Exception):
    def __init__(self, items): items.append(0)

@dataclass(frozen=True)
class Key:
    n: int

@dataclass(slots=True)
class Slim:
    n: int = 0

@dataclass
class Row:
    n: int = 0
    tags: list[int] = field(default_factory=list)

    def __post_init__(self):
        self.n = abs(self.n)
        check(self.n + 1)
    def __neg__(self): self.n += 1
    def update(self, n): self.n = n
    @property
    def touched(self): self.tags.append(1)

@dataclass
class Machine(StateMachine):
    total: int = 0
    at: datetime | None = None
    items: list[int] = field(default_factory=lambda: [1, 2])
    names: dict[int, int] = field(default_factory=lambda: {1: 1, 2: 2})
    rows: dict[int, Row] = field(default_factory=dict)
    first: Row = field(default_factory=Row)
    slim: Slim = field(default_factory=Slim)
    keyed: dict[Key, tuple] = field(default_factory=dict)
    recent: deque = field(default_factory=lambda: deque(maxlen=3))
    counts: Counter = field(default_factory=Counter)
    ordered: OrderedDict = field(default_factory=OrderedDict)

    def take(self, n):
        check(n)
        return self.items.pop()

    @command
    def inner(self, n: int): self.total = n

    @command
    def risky(self, n: int, items: list[int]):
        items.sort()
        if n > 3: self.names[1] = n
        check(n)

    @command
    def look_up(self):
        if self.total % 2: self.items.append(1)
        raise AttributeError

    is_known = property(lambda self: self.look_up())
"""
SIMPLE = """
pass
check(n)
check(n + 1)
raise Refusal(self.items)
raise ValueError(self.items)
int("12x"[:n])
IPv4Network("10.0.0.0/" + "8" * n)
json.loads("[1]"[:n])
Row(n)
self.names[n]
self.take(n)
self.inner(n)
self.total += n
self.total = True if self.total == 1 else 1
self.at = self.now
self.items.append(n)
self.items.append(1 // n if n % 2 else n)
self.items.append(sum([i for i in self.items if i < n]) % 7)
self.items.append(*[n])
self.items.extend(1 // i for i in (1, n))
self.items.remove(n)
self.items.pop(n)
self.items.sort(key=lambda i: 1 // (i - n))
self.items.reverse()
self.items += [n]
self.items[n:] = [n]
self.items = [n]
del self.items[n]
del self.items[:n]
alias = self.items; alias += [n]
alias = []; alias += [n]; alias.append(n)
alias = [] if n % 2 else self.items; alias.append(n)
alias, other = self.items, []; alias.append(n)
other, alias = [], self.items; alias.append(n)
alias = list(self.items); alias.pop(n)
alias, other = [], {}; alias.append(n); other[n] = 1
alias = other = self.items; alias.append(n)
alias = [self.items]; alias[0].append(n)
seen = {}; seen[n] = 1
seen = self.names; seen[n] = 1
seen = {0: self.names}; seen[0][n] = 1
(seen := self.names)[n] = 2
add = self.items.append; add(n)
add = self.items.pop; add(n)
list.append(self.items, n)
list.pop(self.items, n)
list(map(self.items.append, [n]))
list(map(add_to, [self.items], [n]))
list(map(push, [self.items], [n]))
any(self.items.append(i) for i in [n])
[self.items.append(i) for i in [n]]
(lambda: self.items.append(n))()
add_to(self.items, n)
add_by_default(self.items, n)
logged(add_to)(self.items, n)
TABLE["add" if n % 2 else "push"](self.items, n)
APPEND(self.items, n)
Helper(self.items)[n]
Helper(self.items).run(n)
push(self.items, n)
heapq.heappush(self.items, n)
heapq.heappop(self.items)
bisect.insort(self.items, n)
random.Random(n).shuffle(self.items)
operator.setitem(self.names, n, n)
functools.reduce(operator.iadd, [[n]], self.items)
import heapq as local; local.heappush(self.items, n)
getattr(self.items, "append")(n)
setattr(self.first, "n", n)
vars(self.first)["n"] = n
self.first.__dict__.update(n=n)
self.first.__init__(n)
self.names[n] = n
self.names[n] += 1
self.names[n] = self.names.pop(n)
self.names.pop(n)
self.names.pop(n, None)
self.names.pop(n, None); self.names.setdefault(n, 0)
self.names.setdefault(n, 0)
self.names.popitem()
self.names.update([(n, 0), (n,) * n])
self.names |= {n: 0}
self.names.__setitem__(n, 5)
del self.names[n]
self.rows[n] = Row(n)
self.rows[n] = self.first
self.rows[n] = replace(self.first, n=n)
self.first = self.rows[n]
self.first.tags = self.items
self.rows[n].tags.append(n)
self.first.update(n)
self.first.touched
-self.first
self.slim.n = n
self.keyed[Key(n)] = (self.items, [n])
self.keyed[Key(n)][1].append(n)
self.recent.append(n)
self.recent.popleft()
self.recent.rotate(n)
self.counts[n] += 1
self.counts.update([n])
self.counts -= Counter([n])
self.ordered[n] = n
self.ordered.move_to_end(n)
self.ordered.popitem(last=False)
self.risky(n, [2, 1])
self.risky(n, self.items)
given.sort()
given.append(n); given[0] += 1
given = self.items; given.append(n)
self.items = given; given.append(n)
row = Row(); row.tags.append(n); row.n += n
row = Row(); row.tags += [n]; row.n = n
row = Row(); row.update(n); row.touched
row = Row(0, self.items); row.tags.append(n)
row = Row(0, self.items); row.tags += [n]
row = Row(0, self.items); row.tags[0] = n
row = Row(); row.tags = self.items; row.tags.append(n)
row = Row(); row.tags.append(n); self.first = row; row.tags.append(n)
row = replace(self.first); row.n = n
row = replace(self.first); row.tags.append(n)
row = self.first; row.n += n
row = self.first; row.tags.append(n)
row = self.rows.pop(n); row.n = n
row = self.rows[n]; row.n += n
row = self.rows.get(n); row.tags += [n]
row = self.rows.get(n, Row()); row.n //= n
alias = self.items[:]; alias[0] += n
[row.tags.append(n) for row in self.rows.values()]
[self.risky(i, [2, 1]) for i in (1, n)]
hasattr(self, "is_known")
row = Row() if n % 2 else self.first; row.n = n
row = Row(); (row := self.first).n = n
row = self.first; row.n += (row := Row(1)).n
slim = Slim(); slim.n += n
slim = self.slim; slim.n += n
[row.tags.append(n) for row in (Row(), self.first)]
any(row.update(n) for row in (Row(), self.first))
wanted = Counter(); wanted[n] += 1
wanted = self.counts; wanted[n] += 1
wanted = defaultdict(int); wanted[n] += 1
wanted = defaultdict(lambda: self.items); wanted[n] += [n]
left = dict(self.names); left[n] -= 1
left = self.names.copy(); del left[n]
left = dict(self.rows); left[n].n += 1
left = dict(self.rows); left[n].tags.append(n)
left = {0: 0, 1: self.items}; left[n % 2] += [n]
left = {0: [], 1: self.items}; key = n % 2; left[key] += [n]
left = {n: self.items}; left[n] += [left.update({n: 0}) is None]
left = [[], self.items]; left[n].append(n)
min(self.rows.values(), key=operator.attrgetter("n"))
operator.attrgetter("touched")(self.first)
operator.attrgetter("append")(self.items)(n)
operator.attrgetter("n", "tags.append")(self.first)[1](n)
operator.attrgetter("__setitem__")(self.names)(n, n)
""".strip().splitlines()
BLOCKS = (
    "if n % 2:\n{}",
    "if n > 2:\n{}\nelse:\n{}",
    "for _ in range(n % 3):\n{}",
    "try:\n{}\nexcept LookupError:\n{}",
    "try:\n{}\nfinally:\n{}",
    "with contextlib.suppress(ValueError):\n{}",
    "try:\n    self.risky(n, [2, 1])\nexcept ValueError:\n{}",
    "try:\n    self.c0(n, [2, 1])\nexcept Exception:\n{}",
    "with counted(self):\n{}",
)
COMMANDS, CALLS = 20, 250  # for each machine


def random_block(rng, count, depth):
    lines = []
    for _ in range(count):
        if depth and rng.random() < 0.3:
            bodies = (indent(random_block(rng, rng.randint(1, 2), depth - 1)) for _ in range(2))
            lines.append(rng.choice(BLOCKS).format(*bodies))
        else:
            lines.append(rng.choice(SIMPLE).replace("; ", rng.choice(["; ", "\n"])))
    return "\n".join(lines)


def indent(text):
    return "\n".join(f"    {line}" for line in text.splitlines())


def check_machine(seed, before_call=id):
    """Raise `AssertionError` if a failed command leaves a change. Count the outcomes."""
    rng, outcomes = random.Random(seed), Counter()
    bodies = [
        random_block(rng, rng.randint(1, 3), 2) + rng.choice(["", "\ncheck(n)", "\ncheck(n + 1)"])
        for _ in range(COMMANDS)
    ]
    bodies[0] = bodies[0].replace("self.c0", "self.risky")  # the others call this one
    methods = (
        f"@command\ndef c{i}(self, n: int, given: list[int]):\n{indent(body)}\n"
        for i, body in enumerate(bodies)
    )
    kind = load(PRELUDE + indent("\n".join(methods))).Machine
    machine, model = kind(), kind()
    for index in range(CALLS):
        number, n = rng.randrange(COMMANDS), rng.randrange(6)
        method = getattr(kind, f"c{number}")
        request = entry(method.encode(n, [n, 1]))._replace(appended_at=index * 1000)
        before_call(method._function)
        try:
            machine.apply(request)
        except Exception as error:  # noqa: BLE001 - a random command may raise anything
            outcomes["raised"] += 1
            if "undone as a whole" in str(error):
                outcomes["undone as a whole"] += 1
                model.restore(io.BytesIO(b"".join(model.snapshot())))
                with pytest.raises(RuntimeError, match="undone as a whole"):
                    model.apply(request)
        else:
            with patch.object(Proof, "is_refusal", lambda *_: False):
                model.apply(request)
            outcomes["returned"] += 1
        assert machine.digest() == model.digest(), f"seed {seed}, n={n}:\n{bodies[number]}"
    return outcomes


if __name__ == "__main__":
    seeds = range(int(sys.argv[1]) // CALLS)
    print(dict(sum(map(check_machine, seeds), Counter())))
