"""A command that raises changes nothing, and a refusal costs the same in a state of any size."""

import bdb
import copy
import cProfile
import pickle
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import batched
from unittest.mock import Mock

import pytest

from raft import FSMHaltError
from raft.encoding.undo_mark import without_undo_mark
from raft.state import checkpoint, monitor, undo
from raft.state.machine import _define
from tests.amounts import amount
from tests.unit.state.graphs import Cell, Graph, Link, entry
from tests.unit.state.random_commands import check_machine
from tests.unit.state.versions import load

BANK = """
import base64, csv, heapq, ipaddress, json, re, shlex, tomllib, urllib.parse, uuid
import operator
from collections import defaultdict
from ipaddress import IPv4Network
from operator import attrgetter
lazy from fractions import Fraction

class Kind(enum.StrEnum):
    PLAIN = "plain"

class Missing(LookupError):
    def __init__(self, name):
        super().__init__(name)
        self.name = name

@dataclass(frozen=True)
class Money:
    cents: int

@dataclass
class Lease:
    owner: str
    kind: Kind = Kind.PLAIN

    def __post_init__(self):
        self.owner = self.owner.lower()
        if not self.owner:
            raise ValueError("no owner")

@dataclass
class Order:
    total: int = 0
    lines: list[str] = field(default_factory=list)

    def add_line(self, line):
        self.lines.append(line)

FEE = Money(1)

def check(name):
    pass

@dataclass
class Bank(StateMachine):
    cents: dict[str, int] = field(default_factory=lambda: {"ada": 9, "bob": 0})
    leases: list[Lease] = field(default_factory=list)
    free: list[str] = field(default_factory=list)
    queue: deque[int] = field(default_factory=deque)
    fee: Money | None = None
    notes: list[Any] = field(default_factory=list)

    def take(self):
        if not self.free:
            raise ValueError("the pool is full")
        return self.free.pop()

    @command
    def transfer(self, sender: str, receiver: str) -> None:
        self.cents[sender] -= 2
        self.cents[receiver] += 2

    @command
    def lease(self, count: int) -> None:
        self.leases += [Lease("ada") for _ in range(count)]
        self.notes.append(self.now)
        self.fee = FEE

    @command
    def run(self) -> None:
"""
REFUSALS = [
    "self.leases.append(Lease(self.take()))",
    "self.transfer('nobody', 'ada')",
    "del self.cents['nobody']",
    "if self.cents: del self.cents['nobody']\nself.fee = None",
    "try: del self.cents['nobody']\nexcept KeyError: raise Missing('nobody') from None",
    "self.cents.pop('nobody')",
    "if self.cents.pop('nobody', None) is None: raise KeyError",
    "self.cents.setdefault('ada', 0); raise KeyError",
    "self.free.remove('nothing')",
    "self.queue.popleft()",
    "heapq.heappop(self.free)",
    "self.leases.append(Lease(''))",
    "self.fee = Money(Money(1).cents // 0)",
    "Kind('other')",
    "total = Decimal(0)\nfor each in self.cents.values(): total += each\nraise ValueError(total)",
    "errors, seen = [], {}\nerrors.append(1)\nseen[1] = 2\nraise ValueError(errors)",
    "seen = set()\nseen.add(1)\nraise ValueError",
    "order = Order()\norder.lines.append('x')\norder.total += 1\norder.total = 2\n1 / 0",
    "order = Order(); order.lines.append('x'); order.lines += ['y']; 1 / 0",
    "order = Order()\norder.add_line('x')\n1 / 0",
    "lease = replace(self.leases[0])\nlease.owner = 'eve'\n1 / 0",
    "row = json.loads('[{}]')[0]\nrow['a'] = 1\n1 / 0",
    "end = 2\nleft = self.leases[:end]\nleft[0] = None\n1 / 0",
    "left = self.leases[:]\nleft[0] = None\n1 / 0",
    "order = self.cents.get('nobody', Order())\norder.total += 1\n1 / 0",
    "order = self.cents.get('nobody') or Order()\norder.total += 1\n1 / 0",
    "for order in (Order() for _ in 'ab'): order.total += 1\n1 / 0",
    "wanted = Counter()\nfor i in self.leases:\n    wanted[i.owner] += len(i.owner)\n1 / 0",
    "wanted = Counter()\nfor name in self.cents: wanted[name] += 1\n1 / 0",
    "wanted = defaultdict(int)\nwanted['ada'] += 1\n1 / 0",
    "left = dict(self.cents)\nfor name in self.cents:\n    left[name] -= 1\n1 / 0",
    "left = dict(self.cents)\ndel left['ada']\n1 / 0",
    "left = self.cents.copy()\nleft['ada'] -= 1\ndel left['bob']\nleft.clear()\n1 / 0",
    "min(self.leases, key=attrgetter('owner', 'kind.name'))\n1 / 0",
    "min(self.leases, key=operator.attrgetter('owner'))\n1 / 0",
    "self.free.append(str(IPv4Network('nonsense')))",
    "self.notes.append(ipaddress.ip_address('nonsense'))",
    "self.notes.append(json.loads('{'))",
    "self.notes.append(tomllib.loads('{'))",
    "self.notes.append(uuid.UUID('x'))",
    "self.notes.append(Decimal('x'))",
    "self.notes.append(datetime.strptime('x', '%Y'))",
    "self.notes.append(date.fromisoformat('x'))",
    "self.notes.append(base64.b64decode('x', validate=True))",
    "self.notes.append(urllib.parse.urlsplit('http://['))",
    "self.notes.append(re.compile('('))",
    "self.notes.append(shlex.split('\"'))",
    "self.notes.extend(list(csv.reader(['\"a\"b'], strict=True)))",
]


def define(body="pass", members=""):
    lines = [f"        {line}" for line in body.splitlines()]
    return load(BANK + "\n".join(lines) + "\n" + members)


def apply(bank, name, *arguments):
    return bank.apply(entry(getattr(type(bank), name).encode(*arguments)))


def fail(bank, name, *arguments):
    with pytest.raises(Exception) as raised:  # noqa: PT011 - each test has its own
        apply(bank, name, *arguments)
    assert type(raised.value) not in (FSMHaltError, NameError)
    return raised.value


@pytest.fixture
def work(monkeypatch):
    """List each checkpoint and each restore. The clock stands still, so that none becomes due."""
    done = []

    class Counted(checkpoint.Checkpoint):
        def __init__(self, *arguments):
            done.append("checkpoint")
            super().__init__(*arguments)

        def restore(self):
            done.append("restore")
            super().restore()

    monkeypatch.setattr(undo, "Checkpoint", Counted)
    monkeypatch.setattr(undo.system, "monotonic", lambda: 0.0)
    return done


@pytest.mark.slow
@pytest.mark.parametrize("repeats", [0, 0.1], ids=["muted at once", "usual"])
@pytest.mark.parametrize("seeds", list(batched(range(amount(8, full=200)), 50, strict=False)))
def test_random_commands_leave_no_change_after_an_exception(seeds, repeats, work, monkeypatch):
    monkeypatch.setattr(monitor, "_REPEATS_PER_BYTE", repeats)
    raised = sum(check_machine(seed)["raised"] for seed in seeds)

    # The others were proved to need no undo. Their share differs much between the machines.
    assert 0.1 < work.count("restore") / raised < (0.9 if 0 in seeds else 1.0)


def test_a_checkpoint_reads_the_links_of_a_chain_together_and_restores_each(monkeypatch):
    cells = [Cell(None)]
    for _ in range(300):
        cells.append(Cell(Link([{"next": (cells[-1],)}])))
    machine, links = Graph([cells[-1]]), [each.number for each in cells[1:]]
    digest = machine.digest()
    monkeypatch.setattr(checkpoint, "_BATCH_OBJECTS", 500)
    monkeypatch.setattr(checkpoint, "_Group", groups := Mock(wraps=checkpoint._Group))

    saved = checkpoint.Checkpoint(_define(Graph).schema, machine)
    for cell, link in zip(cells[1:], links, strict=True):
        link.target[0].clear(), link.target.clear()
        cell.number = link.target = None
    saved.restore()

    assert machine.digest() == digest
    assert groups.call_count < 50


@pytest.mark.parametrize("body", REFUSALS)
def test_an_ordinary_refusal_does_not_visit_the_state(body, work):
    bank = define(body).Bank()
    apply(bank, "lease", 3)
    work.clear()

    fail(bank, "run"), fail(bank, "run")

    assert work == []


def test_a_refusal_that_has_changed_its_arguments_does_not_visit_the_state(work):
    members = """
    @command
    def order(self, items: list[str], order: Order) -> None:
        items.sort()
        order.lines.extend(items)
        order.total += 1
        raise ValueError
"""
    app = define(members=members)

    fail(app.Bank(), "order", ["b", "a"], app.Order())

    assert "restore" not in work


@pytest.mark.parametrize(
    "body",
    [
        "lease = self.leases[0]\nlease.owner += 'x'",
        "lease = self.notes[0].get(0)\nlease.owner = 'eve'",
        "for lease in self.notes[0].values(): lease.owner += 'x'",
        "self.take()",
    ],
)
def test_a_write_to_an_item_or_to_the_machine_needs_no_check_of_its_target(body, monkeypatch):
    checks = []
    monkeypatch.setattr(monitor, "_check_target", lambda *i: checks.append(i))
    app = define(body)
    bank = app.Bank(leases=[app.Lease("ada")], free=["x"], notes=[{0: app.Lease("bob")}])
    before = bank.digest()

    apply(bank, "run")

    assert bank.digest() != before
    assert checks == []


def test_a_long_loop_is_muted_only_until_its_command_ends(work, monkeypatch):
    reports, report = [], monitor._on_repeated_report
    monkeypatch.setattr(monitor, "_on_repeated_report", lambda *i: reports.append(i) or report(*i))
    bank = define("for i in range(1 if self.notes else 5000): self.notes.append(i)\n1 / i").Bank()

    apply(bank, "run")
    fail(bank, "transfer", "nobody", "ada")
    assert len(reports) < 50
    assert "restore" not in work

    fail(bank, "run")
    assert len(bank.notes) == 5000


def test_a_loop_that_another_node_has_muted_hides_no_write():
    app = define("for i in range(len(self.free)): self.notes.append(i)\ncheck(self.free)")
    importing, failing = app.Bank(free=["x"] * 1000), app.Bank(free=["x"])
    request, errors = entry(app.Bank.run.encode()), []

    def check(free):
        if len(free) == 1:
            raise KeyError
        with ThreadPoolExecutor(1) as pool:
            errors.append(pool.submit(failing.apply, request).exception())

    app.check = check

    importing.apply(request)

    assert (list(map(type, errors)), failing.notes) == ([KeyError], [])


def test_an_undo_keeps_the_objects_that_the_program_holds():
    app = define("self.cents['ada'] = self.cents.pop('ada'); self.leases[0].extra = 1; 1 / 0")
    cents, lease = {"ada": 9, "bob": 0}, app.Lease("eve")
    bank = app.Bank(cents, [lease])
    apply(bank, "lease", 1)
    notes = list(bank.notes)

    fail(bank, "run")

    assert bank.cents is cents
    assert list(cents) == ["ada", "bob"]
    assert bank.leases[0] is lease
    assert vars(lease).keys() == {"owner", "kind"}
    assert bank.fee is app.FEE
    assert bank.notes == notes


def test_an_exception_keeps_what_it_has_shown():
    bank = define("self.free.append('x'); raise ValueError(self.free)").Bank()

    assert fail(bank, "run").args == (["x"],)
    assert bank.free == []


def test_a_stored_command_without_the_mark_keeps_its_changes():
    bank = define().Bank()

    with pytest.raises(KeyError):
        bank.apply(entry(b'@transfer {"sender":"ada","receiver":"nobody"}'))
    fail(bank, "transfer", "ada", "nobody")

    assert bank.cents["ada"] == 7


def test_an_undo_after_a_restore_returns_to_the_restored_state(tmp_path):
    bank, other = (kind := define().Bank)(), kind({"ada": 50})
    apply(bank, "transfer", "ada", "bob")
    (tmp_path / "state").write_bytes(b"".join(other.snapshot()))
    with (tmp_path / "state").open("rb") as reader:
        bank.restore(reader)

    fail(bank, "transfer", "ada", "nobody")

    assert bank == other


def test_an_undo_rebuilds_a_value_that_cannot_be_stored(monkeypatch):
    monkeypatch.setattr(undo, "_MIN_WORK", 0)
    monkeypatch.setattr(undo, "_WORK_PER_CHECKPOINT", 0)
    bank = define("if self.notes: self.notes[0].add(1); 1 / 0\nself.notes.append(set())").Bank()
    apply(bank, "run")

    fail(bank, "run")

    assert bank.notes == [set()]


def test_a_function_with_very_many_instructions_is_watched():
    body = "\n".join(f"if self.fee == {i}.5: self.name{i} = 1" for i in range(300))
    bank = define(f"{body}\nself.notes.append(1000.5); 1 / 0").Bank()

    fail(bank, "run")

    assert bank.notes == []


def test_a_command_at_the_recursion_limit_can_be_repeated():
    deep = """
    @command
    def descend(self, depth: int) -> None:
        def down(left): return left and down(left - 1)
        down(depth)
"""
    bank = define(members=deep).Bank()
    for depth in range(sys.getrecursionlimit(), 0, -1):
        with suppress(RecursionError):
            apply(bank, "descend", depth)
            break

    assert type(fail(bank, "transfer", "ada", "nobody")) is KeyError


def test_a_command_that_cannot_be_repeated_halts_the_node(work):
    app = define("check('ada')")
    bank = app.Bank()
    apply(bank, "run")
    app.check = int

    with pytest.raises(FSMHaltError, match="`run` had another outcome"):
        apply(bank, "transfer", "ada", "nobody")


def test_a_patched_helper_is_watched():
    app = define("check(self.free); 1 / 0")
    bank = app.Bank()
    apply(bank, "lease", 1)
    app.check = lambda free: free.append("x")

    fail(bank, "run"), fail(bank, "run")

    assert bank.free == []


def test_a_lazy_import_costs_at_most_one_undo(work):
    bank = define("Fraction('x')").Bank()

    for _ in range(5):
        fail(bank, "run")

    assert work.count("restore") <= 1


@pytest.mark.parametrize(
    ("line", "notes", "checkpoints"), [("self.notes.append(1)", 3, 3), ("", 0, 1)]
)
def test_an_undo_keeps_the_changes_of_an_overridden_apply(line, notes, checkpoints, work):
    members = f"""
    def apply(self, log):
        {line}
        return super().apply(log)

    @query
    def grouped(self) -> None:
        {{0: []}}[0].append(1)
"""
    bank = define(members=members).Bank()

    for _ in range(2):
        apply(bank, "transfer", "ada", "bob")
        bank.query(b"@grouped {}")
    fail(bank, "transfer", "ada", "nobody")

    assert (len(bank.notes), bank.cents["ada"]) == (notes, 5)
    assert work[: work.index("restore")].count("checkpoint") == checkpoints


def test_a_command_that_often_rebuilds_a_large_state_is_reported(work, monkeypatch):
    bank = define().Bank(notes=[0] * 100_000)
    status = bank._raft_status
    for _ in range(10):
        assert not list(status.frequent_rebuilds())
        fail(bank, "transfer", "nobody", "ada"), fail(bank, "transfer", "ada", "nobody")

    assert "The command `transfer` often raises" in str(*status.frequent_rebuilds())
    monkeypatch.setattr(undo.system, "monotonic", lambda: 601.0)
    assert not list(status.frequent_rebuilds())


# ---- commands that call commands ----

PAYROLL = """
    @command
    def pay(self, receiver: str) -> None:
        {}

    @command
    def payroll(self, receivers: list[str]) -> list[str]:
        failed = []
        for receiver in receivers:
            try: self.pay(receiver)
            except KeyError: failed.append(receiver)
        return failed
"""
DEBIT_FIRST = PAYROLL.format("self.transfer('ada', receiver)")


@pytest.fixture(params=["proved", "unproved"])
def any_proof(request, monkeypatch):
    if request.param == "unproved":
        monkeypatch.setattr(monitor.Observation, "has_written", lambda _: True)


@pytest.mark.usefixtures("any_proof")
@pytest.mark.parametrize("call", [apply, lambda bank, _, names: bank.payroll(names)])
def test_a_command_fails_if_it_catches_an_error_that_follows_a_change(call):
    bank = define(members=DEBIT_FIRST).Bank()
    call(bank, "payroll", ["bob"])

    with pytest.raises(RuntimeError, match="Make `transfer` validate before its first change"):
        call(bank, "payroll", ["bob", "typo", "bob"])

    assert bank.cents == {"ada": 7, "bob": 2}


@pytest.mark.usefixtures("any_proof")
@pytest.mark.parametrize(
    "harmless",
    ["pass", "getattr(self, 'fee')", "self.fee = Money(1)", "self.free[0] = ''.join('ab')"],
)
def test_a_command_can_catch_an_error_that_follows_no_real_change(harmless):
    app = define(members=PAYROLL.format(f"{harmless}; self.transfer(receiver, 'ada')"))
    bank = app.Bank(free=["ab"], fee=app.FEE)

    bank.payroll(["bob"])
    failed = apply(bank, "payroll", ["bob", "typo", "bob"])
    fail(bank, "transfer", "ada", "nobody")

    assert type(bank).payroll.decode(failed) == ["typo"]
    assert bank.cents == {"ada": 15, "bob": -6}


def test_an_inner_refusal_after_many_writes_does_not_visit_the_state(work):
    body = "for i in range(500): self.notes.append(i)\nself.payroll(['bob', 'typo'] * 500)"
    bank = define(body, PAYROLL.format("self.transfer(receiver, 'ada')")).Bank()

    apply(bank, "run")

    assert (bank.cents["bob"], work) == (-1000, ["checkpoint"])


def test_an_inner_command_that_nothing_catches_gets_no_observation_of_its_own(monkeypatch):
    ended = []
    monkeypatch.setattr(monitor, "return_to", lambda *i: ended.append(i))
    bank = define("[self.transfer('ada', 'bob') for _ in 'ab']").Bank()

    apply(bank, "run")

    assert (bank.cents["bob"], ended) == (4, [])


def test_an_inner_refusal_that_is_caught_further_up_does_not_visit_the_state(work):
    members = "    def pay(self): self.transfer('typo', 'ada')"
    body = "import contextlib\nwith contextlib.suppress(KeyError): self.pay()\nself.fee = FEE"
    bank = define(body, members).Bank()

    apply(bank, "run")

    assert (bank.fee.cents, work) == (1, ["checkpoint"])


def test_a_command_fails_if_a_built_in_function_catches_an_error_that_follows_a_change():
    members = """
    @command
    def find(self) -> None:
        self.notes.append(1)
        raise AttributeError

    found = property(lambda self: self.find())
"""
    bank = define("hasattr(self, 'found')", members).Bank()

    assert type(fail(bank, "run")) is RuntimeError
    assert bank.notes == []


def test_an_inner_error_that_is_not_caught_reaches_the_caller():
    bank = define(members=DEBIT_FIRST).Bank()

    assert type(fail(bank, "pay", "typo")) is KeyError
    assert bank.cents["ada"] == 9


@pytest.mark.usefixtures("any_proof")
def test_a_failed_inner_command_may_change_an_argument_unless_that_is_stored():
    members = """
    @command
    def renew(self, lease: Lease) -> None:
        lease.owner = "eve"
        raise KeyError

    @command
    def renew_last(self, is_kept: bool) -> None:
        lease = self.leases.pop()
        try: self.renew(lease)
        except KeyError: self.leases += [lease] * is_kept
"""
    bank = define(members=members).Bank()
    apply(bank, "lease", 2)

    apply(bank, "renew_last", False)

    assert type(fail(bank, "renew_last", True)) is RuntimeError
    assert [lease.owner for lease in bank.leases] == ["ada"]


def test_a_stored_command_without_the_mark_keeps_the_changes_of_an_inner_one():
    bank = define(members=DEBIT_FIRST).Bank()

    bank.apply(entry(without_undo_mark(type(bank).payroll.encode(["typo"]))))
    fail(bank, "transfer", "ada", "nobody")

    assert bank.cents["ada"] == 7


# ---- direct calls ----


def test_a_direct_call_is_undone_and_keeps_what_the_test_has_assigned():
    bank = define().Bank()
    bank.transfer("ada", "bob")
    bank.cents["ada"] = 100

    with pytest.raises(KeyError):
        bank.transfer("ada", "nobody")

    assert bank.cents == {"ada": 100, "bob": 2}


@pytest.fixture
def large_bank(monkeypatch):
    """A machine whose direct calls have used up their checkpoints."""
    monkeypatch.setattr(undo, "_FIRST_TEST_BUDGET", 0)
    return define().Bank(notes=[0] * 100_000)


def test_direct_calls_do_not_copy_a_large_state_each_time(work, large_bank):
    for _ in range(20):
        large_bank.lease(1)
    assert work == ["checkpoint"]
    before = large_bank.digest()

    with pytest.raises(KeyError):
        large_bank.transfer("ada", "nobody")

    assert large_bank.digest() == before


def test_an_undo_never_loses_an_assignment_to_a_large_state(work, large_bank, caplog):
    large_bank.lease(1)
    large_bank.cents["bob"] = 100

    with pytest.raises(KeyError):
        large_bank.transfer("ada", "nobody")

    assert large_bank.cents["bob"] == 100
    assert "was not undone" in caplog.text


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda bank: pickle.loads(pickle.dumps(bank))])
def test_a_copy_of_a_machine_is_undone_by_itself(clone):
    bank = define().Bank()
    bank.transfer("ada", "bob")
    other = clone(bank)

    with pytest.raises(KeyError):
        other.transfer("ada", "nobody")

    assert other == bank


# ---- other users of `sys.monitoring`, and other nodes ----


@pytest.mark.parametrize("backend", ["monitoring", "settrace"])
def test_a_debugger_steps_through_a_command_and_calls_one_at_its_prompt(backend):
    bank, other = (kind := define().Bank)(), kind()
    lines = []

    class Debugger(bdb.Bdb):
        def user_line(self, frame):
            if frame.f_code.co_name == "transfer":
                lines.append(frame.f_lineno)
                fail(other, "transfer", "ada", "nobody")
            self.set_step()

    request, tracer = entry(kind.transfer.encode("ada", "nobody")), sys.gettrace()
    fail(bank, "transfer", "nobody", "ada")
    try:
        with pytest.raises(KeyError):
            Debugger(backend=backend).runcall(bank.apply, request)
    finally:
        sys.settrace(tracer)
    fail(bank, "transfer", "ada", "nobody")

    assert len(set(lines)) == 2
    assert bank == other == kind()


def test_another_tool_keeps_its_own_events(work):
    monitoring, offsets = sys.monitoring, []
    kind = define().Bank
    code, event = kind.transfer._function.__code__, monitoring.events.INSTRUCTION
    monitoring.use_tool_id(monitoring.PROFILER_ID, "test")
    try:
        monitoring.register_callback(
            monitoring.PROFILER_ID, event, lambda _, at: offsets.append(at) or monitoring.DISABLE
        )
        monitoring.set_local_events(monitoring.PROFILER_ID, code, event)
        bank = kind()
        for _ in range(3):
            fail(bank, "transfer", "nobody", "ada"), fail(bank, "transfer", "ada", "nobody")
    finally:
        monitoring.free_tool_id(monitoring.PROFILER_ID)

    assert len(offsets) == len(set(offsets)) > 0
    assert (bank, work.count("restore")) == (kind(), 3)


def test_a_profiler_that_starts_later_hides_no_write():
    bank = define().Bank()
    apply(bank, "transfer", "ada", "bob")

    with cProfile.Profile():
        fail(bank, "transfer", "ada", "nobody")
    fail(bank, "transfer", "ada", "nobody")

    assert bank.cents["ada"] == 7


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(amount(2, full=40)))
def test_a_tool_that_keeps_changing_its_events_hides_no_write(seed):
    monitoring, tool, rng = sys.monitoring, sys.monitoring.PROFILER_ID, random.Random(seed)
    names = "LINE", "INSTRUCTION", "CALL", "JUMP", "BRANCH_LEFT", "BRANCH_RIGHT", "PY_RETURN"
    events = [getattr(monitoring.events, name) for name in names]

    def disturb(function):
        monitoring.set_local_events(
            tool, function.__code__, sum(rng.sample(events, rng.randrange(4)))
        )

    monitoring.use_tool_id(tool, "test")
    try:
        for event in events:
            monitoring.register_callback(
                tool, event, lambda *_: rng.choice([None, monitoring.DISABLE])
            )
        check_machine(seed, disturb)
    finally:
        monitoring.free_tool_id(tool)


def test_without_a_free_tool_id_every_exception_is_undone(work):
    monitoring = sys.monitoring
    free = [tool for tool in range(6) if monitoring.get_tool(tool) is None]
    bank = define().Bank()
    for tool in free:
        monitoring.use_tool_id(tool, "test")
    try:
        fail(bank, "transfer", "nobody", "ada"), fail(bank, "transfer", "ada", "nobody")
    finally:
        for tool in free:
            monitoring.free_tool_id(tool)

    assert (bank.cents["ada"], work.count("restore")) == (9, 2)


def test_the_nodes_of_a_process_do_not_see_each_others_writes(work):
    app = define("check(self.free); raise KeyError")
    inside, proceed = threading.Lock(), threading.Lock()
    inside.acquire(), proceed.acquire()

    class Pause(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, _):
            inside.release()
            return not proceed.acquire()

    app.check = lambda free: "x" in free
    refusing, writing = app.Bank(free=[Pause()]), app.Bank()
    thread = threading.Thread(target=fail, args=(refusing, "run"))
    thread.start()
    with inside:
        apply(writing, "transfer", "ada", "bob")
    proceed.release()
    thread.join()

    assert "restore" not in work
