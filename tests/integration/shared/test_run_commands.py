"""Test the durable function commands against a model, across snapshots, and in simulated clusters.

RAFT_TEST_SEEDS sets the number of histories and clusters.
"""

import inspect
import io
import os
import random
import textwrap
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raft.encoding.values import dump_value
from raft.shared import SharedFullError
from raft.shared.fsm.commands import COMMANDS, RUNS_PREFIX
from raft.shared.fsm.machine import SharedFSM
from raft.shared.fsm.run_commands import MIN_OWNERSHIP_NS, UNREACHABLE_MARKER, RunCommandHandler
from raft.shared.fsm.run_store import IndexedHeap, RunStore
from raft.types import Log, LogType
from tests.faults.simulation.worlds import simulate_eventfully
from tests.integration.shared.tables import MOSTS, SECOND, TTL, Machine, make_table, packed

pytestmark = pytest.mark.slow


def restored(table):
    other = make_table()
    other.restore(io.BufferedReader(io.BytesIO(packed(table))))
    return other


# ---- the model: lists, and a look through all of them ----


class Model:
    def __init__(self):
        self.runs, self.workers, self.now, self.version = {}, {}, 0, 0

    def move(self, run, state, delay=None, awaits="", alarm=""):
        run.state, run.token, run.worker, run.awaits, run.alarm = (
            state,
            self.version,
            0,
            awaits,
            alarm,
        )
        run.due = None if delay is None else self.now + delay
        if state in ("done", "failed") and run.parent:
            self.answer(run.parent, f"run {run.number}", b"")

    def expire(self):
        for worker in [each for each, due in self.workers.items() if due <= self.now]:
            self.quit(worker)
        for run in list(self.runs.values()):
            if run.due is not None and run.due <= self.now and run.state in ("done", "failed"):
                del self.runs[run.number]
            elif run.due is not None and run.due <= self.now:
                run.steps += [run.alarm] if run.alarm else []
                self.move(run, "ready")

    def start(self, function, _key, _digest, _data, delay, priority, _remember, parent):
        run = SimpleNamespace(number=self.version, function=function, priority=priority, tries=0)
        run.steps, run.answers, run.parent = [], set(), parent
        self.runs[run.number] = run
        self.move(run, *(("waiting", delay) if delay else ("ready",)))
        return run.number

    def work(self, worker, *more):
        self.workers[worker] = self.now + TTL
        for run in self.runs.values() if more else ():
            if (
                run.worker == worker
                and run.number not in more[-1]
                and self.now - run.at >= MIN_OWNERSHIP_NS
            ):
                self.move(run, "ready")

    def quit(self, worker):
        self.workers.pop(worker, None)
        for run in [each for each in self.runs.values() if each.worker == worker]:
            self.move(run, "ready")

    def next(self, worker, report):
        if report:
            self.report(*report)
        if worker not in self.workers:
            return False
        self.work(worker)
        busy = [each.function for each in self.runs.values() if each.state == "running"]
        ready = [each for each in self.runs.values() if each.state == "ready"]
        ready = [
            each for each in ready if not 0 < MOSTS[each.function] <= busy.count(each.function)
        ]
        if not ready:
            return True
        run = min(ready, key=lambda each: (-each.priority, each.number))
        self.move(run, "running")
        run.worker, run.tries, run.at = worker, run.tries + 1, self.now
        return run.number

    def held(self, number, token):
        run = self.runs.get(number)
        return run if run and run.state == "running" and run.token == token else None

    def note(self, number, token, position, name, _value):
        if run := self.held(number, token):
            self.work(run.worker)
            run.at = self.now
            if position == len(run.steps):
                run.steps, run.tries = [*run.steps, name], 1
        return bool(run)

    def report(self, number, token, state, delay, tries, awaits, alarm, *_):
        if run := self.held(number, token):
            run.tries = tries
            self.move(
                run, *(("ready",) if awaits in run.answers else (state, delay, awaits, alarm))
            )
        return bool(run)

    def answer(self, number, name, _value):
        run = self.runs.get(number)
        if not run or run.state in ("done", "failed") or name in run.answers:
            return False
        run.answers.add(name)
        if run.awaits == name:
            self.move(run, "ready")
        return True

    def cancel(self, number, _result, _error, keep):
        run = self.runs.get(number)
        if is_on := bool(run) and run.state not in ("done", "failed"):
            self.move(run, "failed", keep)
        return is_on

    def repeat(self, number, after):
        run = self.runs.get(number)
        if not run or run.state in ("running", "done") or run.awaits or run.alarm:
            return False
        going = [each for each in self.runs.values() if each.state not in ("done", "failed")]
        run.answers -= {f"run {each.number}" for each in going}
        run.steps, run.tries = run.steps[:after], 0
        self.move(run, "ready")
        return True


def draw(chance, runs):
    """Return a command for some runs, given by number, token and count of steps."""
    pick = chance.choice
    (number, token, steps), worker = pick(runs or [(1, 1, 0)]), -1 - chance.randrange(3)
    token = token if chance.random() < 0.9 else token - 1
    end = pick(
        [
            ("done", 5 * SECOND, 1, "", ""),
            ("failed", 30 * SECOND, 2, "", ""),
            ("waiting", pick((None, SECOND, 20 * SECOND)), 0, "answer a", "wait_for a"),
            ("waiting", pick((0, 3 * SECOND)), 0, "", "sleep"),
            ("waiting", SECOND, 2, "", ""),
            ("ready", None, 0, "", ""),
        ]
    )
    report = [number, token, *end, b"", ""]
    return pick(
        [
            [
                "start",
                pick("fg"),
                "",
                b"",
                b"",
                pick((0, 0, SECOND)),
                pick((0, 1)),
                0,
                pick((0, number)),
            ],
            ["work", worker, "me", MOSTS, TTL, 0, [number]],
            *[["next", worker, None], ["next", worker, report], ["report", *report]] * 2,
            *[["note", number, token, steps - pick((0, 0, 1)), "s", b"v"]] * 2,
            ["answer", number, pick(("answer a", "answer b")), b""],
            pick((["cancel", number, b"", "", 9 * SECOND], ["quit", worker])),
            ["repeat", number, pick((None, 1))],
        ]
    )


def compare(seed):
    """Hold a table to the model, and to another table that is restored again and again."""
    chance, machine, model = random.Random(seed), Machine(), Model()
    twin, states = restored(machine.table), set()
    for _ in range(600):
        known = [(run.number, run.token, len(run.steps)) for run in model.runs.values()]
        running = [each for each in known if model.runs[each[0]].state == "running"]
        name, *arguments = draw(chance, running if running and chance.random() < 0.6 else known)
        answer = machine.do(name, *arguments, after=chance.choice((0, 0, 0.1, 0.1, 0.5, 4)))
        model.now, model.version = machine.table.keyspace.clock.now, machine.table.keyspace.version
        model.expire()
        wanted = getattr(model, name)(*arguments)
        model.expire()

        assert twin.apply(machine.log) == answer
        assert (answer[0] if isinstance(answer, list) else answer) == wanted
        assert [
            (n, run.state, run.tries, [name for name, *_ in run.steps], set(run.answers))
            for n, run in machine.table.runs.store.runs.items()
        ] == [(n, run.state, run.tries, run.steps, run.answers) for n, run in model.runs.items()]
        check(machine.table)
        states |= {run.state for run in model.runs.values()}
        if chance.random() < 0.03:
            twin = restored(twin)
            assert packed(twin) == packed(machine.table)
    assert len(states) == 5


def check(table):
    register = table.runs.store
    running = [run for run in register.runs.values() if run.state == "running"]
    assert sum(run.function == "f" for run in running) <= 1
    assert all(run.worker in register.workers for run in running)
    assert register.bytes == sum(run.estimated_size() for run in register.runs.values())
    for run in register.runs.values():
        assert run.number in register.by_function[run.function].by_state[run.state].ranks
        assert run.state != "waiting" or run.due > table.keyspace.clock.now or run.awaits


@pytest.mark.parametrize("seed", range(int(os.environ.get("RAFT_TEST_SEEDS", "4"))))
def test_the_model_agrees_through_time_and_restores(seed):
    compare(seed)


@pytest.mark.parametrize(
    ("function", "old", "new"),
    [
        (
            "RunCommandHandler._get_owned_run",
            "run.worker and run.taken == token",
            "run.state == RUNNING",
        ),
        ("RunCommandHandler._finish_run", "in run.listeners", "in ()"),
        ("IndexedHeap._prune", "!= self._heap[0][0]", "is None"),
        ("RunCommandHandler.record_step", "tries=1, ", ""),
        ("RunStore.next_ready_run", "0 < limit <=", "0 < limit <"),
    ],
    ids=[
        "a record without its token counts",
        "the end of a child is told to nobody",
        "the timer of an old sleep wakes a later one",
        "a step does not reset the tries",
        "one run too many executes",
    ],
)
def test_the_model_finds_a_seeded_bug(function, old, new, monkeypatch):
    kind, name = function.split(".")
    owner = {each.__name__: each for each in (RunCommandHandler, RunStore, IndexedHeap)}[kind]
    source = textwrap.dedent(inspect.getsource(getattr(owner, name)))
    assert source.count(old) == 1
    names = dict(vars(inspect.getmodule(owner)))
    exec(source.replace(old, new), names)
    monkeypatch.setattr(owner, name, names[name])

    with pytest.raises((AssertionError, KeyError)):
        list(map(compare, range(4)))


class Knowing(SharedFSM):
    """Has version 3, and draws each command by its state: a client cannot know the tokens."""

    def __init__(self):
        super().__init__()
        self.use(3)

    def use(self, _):
        super().use(3)

    def apply(self, log):
        if log.data.startswith(b"draw"):
            runs = [(r.number, r.version, len(r.steps)) for r in self.runs.store.runs.values()]
            command = draw(random.Random(log.data), runs[-6:])
            log = log._replace(data=RUNS_PREFIX + dump_value(command))
        return super().apply(log)


def any_command(chance):
    return b"draw %d" % chance.getrandbits(40)


@pytest.mark.timeout(300)
def test_replicas_agree_through_crashes_and_snapshots():
    seeds = int(os.environ.get("RAFT_TEST_SEEDS", "1"))
    simulate_eventfully(Knowing, any_command, check=check, at_least=seeds)


# ---- command by command ----


def test_an_id_outlives_its_run_and_then_goes():
    machine = Machine()
    number = machine.start(key="a", digest=b"1", remember=10 * SECOND)
    assert machine.start("f", key="a", digest=b"2") not in (0, number)
    machine.report(machine.take(), "done")
    machine.tick(9)

    assert machine.run(number) is None
    assert machine.start(key="a", digest=b"1") == number
    assert machine.start(key="a", digest=b"2") == 0
    machine.tick(2)
    assert machine.start(key="a", digest=b"2") > number


def test_runs_that_are_done_push_out_none_that_has_failed(monkeypatch):
    monkeypatch.setattr("raft.shared.fsm.run_commands._MAX_FINISHED_RUNS", 2)
    machine, numbers = Machine(), []
    for state in ("failed", "done", "done", "done"):
        numbers.append(machine.start())
        machine.report(machine.take(), state)

    assert [machine.run(each) is not None for each in numbers] == [True, False, True, True]


@pytest.mark.parametrize("who", [b"n1", b"n1/1-aa"])
def test_a_worker_that_may_have_ended_keeps_its_runs_for_as_long_as_it_is_sure(who):
    machine = Machine()
    number = machine.start()
    machine.take()
    assert machine.table.absence(b"n") == b""

    machine.apply(machine.table.absence(who), after=1.9)
    assert machine.run(number).state == "running"
    assert machine.table.absence(who) == b""
    assert machine.table.wake().at - machine.now == MIN_OWNERSHIP_NS - round(1.9 * SECOND)
    machine.tick(0.1)
    assert machine.run(number).state == "ready"


def test_a_worker_that_speaks_again_has_its_whole_lease():
    machine = Machine()
    machine.start()
    run = machine.take()
    machine.leave(b"n1", UNREACHABLE_MARKER)

    assert machine.do("note", run.number, run.version, 0, "", b"", after=1)
    machine.tick(14)
    assert machine.run(run.number).state == "running"


def test_a_run_that_its_worker_does_not_know_of_goes_back():
    """So it is after a lost answer, and after a backup was restored."""
    machine, states = Machine(), []
    number = machine.start()
    machine.take()

    for has, seconds in (([], 1.9), ([number], 5), ([], 0)):
        machine.do("work", -1, "me", MOSTS, TTL, 0, has, after=seconds)
        states.append(machine.run(number).state)

    assert states == ["running", "running", "ready"]


def test_the_runs_of_a_process_that_has_ended_are_free_at_once():
    machine = Machine()
    number = machine.start()
    machine.take()

    machine.leave(b"n1/1-aa")

    assert machine.run(number).state == "ready"


def test_a_node_that_has_restarted_has_lost_the_workers_inside_it():
    machine = Machine()
    numbers = [machine.start() for _ in range(3)]
    machine.take(-1, home=7)
    machine.take(-2)
    machine.take(-3, home=7, session="n2/1-aa")

    machine.do("work", -4, "me", {}, TTL, 8, [], session="n1/2-aa", after=2)

    assert [machine.run(each).state for each in numbers] == ["ready", "running", "running"]


def test_a_repeated_run_gets_the_new_result_of_a_repeated_child():
    machine = Machine()
    machine.start()
    parent = machine.take()
    child = machine.start(parent=parent.number)
    machine.report(machine.take(), "failed", result=b"bad")
    machine.report(parent, "failed")
    machine.do("repeat", child, None)
    machine.report(machine.take(), "done", result=b"good")

    machine.do("repeat", parent.number, None)
    machine.report(machine.take(), "waiting", None, f"run {child}", "result")

    assert machine.take().answers == {f"run {child}": b"good"}


class TestSchedules:
    def due(self, machine, seconds, **how):
        """Tell a due time, so many seconds after the beginning; return how many runs there are."""
        moment = (1_700_000_000 + seconds) * SECOND
        self.early = machine.do("due", "g", "text", str(seconds), b"", moment, **how)
        return len(machine.table.runs.store.runs)

    def test_a_new_one_begins_with_its_next_time_and_that_counts_once(self):
        machine = Machine()

        assert [self.due(machine, each, after=5) for each in (0, 10, 10, 0)] == [0, 1, 1, 1]

    def test_a_run_that_has_not_begun_serves_later_times(self):
        machine = Machine()
        counts = [self.due(machine, each, after=1) for each in (0, 1, 2)]
        machine.take()

        assert [*counts, self.due(machine, 3), self.due(machine, 4, after=1)] == [0, 1, 1, 2, 2]

    def test_a_worker_whose_clock_is_ahead_starts_nothing(self):
        machine = Machine()
        self.due(machine, 0)

        assert (self.due(machine, 3600), self.early) == (0, 3600 * SECOND)
        assert self.due(machine, 1, after=1) == 1

    def test_it_goes_on_after_a_leader_whose_clock_was_ahead(self):
        machine = Machine()
        self.due(machine, 9000, after=9000)

        assert self.due(machine, 1, after=-8999) == 1


def test_as_many_idle_workers_are_told_as_there_are_runs():
    machine = Machine()
    for number, functions in enumerate(({"f": 0}, MOSTS, MOSTS), -3):
        machine.do("work", number, "me", functions, TTL, 0, [])
    other, *looks = [machine.ask("look", number) for number in (-3, -2, -1)]

    machine.start()

    assert looks[0].result(10) is True
    assert [other.done(), looks[1].done()] == [False, False]


def test_a_full_table_starts_nothing_and_runs_go_on(monkeypatch):
    machine = Machine()
    machine.start()
    run = machine.take()
    monkeypatch.setattr("raft.shared.fsm.machine._MAX_STATE_BYTES", 1000)

    with pytest.raises(SharedFullError):
        machine.start()
    assert machine.do("note", run.number, run.version, 0, "s", b"v")
    assert machine.report(run, "done")


def test_an_answer_of_the_state_machine_is_not_its_own_object():
    machine = Machine()
    machine.do("answer", machine.start(), "answer a", b"")

    machine.take().answers.clear()

    assert [run.answers for run in machine.table.runs.store.runs.values()] == [{"answer a": b""}]


def test_odd_commands_leave_a_state_that_can_be_restored():
    chance, machine = random.Random(0), Machine()
    odd = [
        None,
        "",
        "run 5",
        b"",
        0,
        -1,
        1 << 70,
        1.5,
        True,
        [],
        {},
        {"f": None},
        "done",
        "running",
    ]
    for _ in range(3000):
        runs = [(r.number, r.version, len(r.steps)) for r in machine.table.runs.store.runs.values()]
        command = draw(chance, runs[-4:])
        command[chance.randrange(1, len(command))] = chance.choice(odd)
        with suppress(ValueError):
            machine.do(*command)

    assert packed(restored(machine.table)) == packed(machine.table)
    assert machine.table.runs.store.runs


def test_before_version_three_the_commands_are_the_users():
    """So it is on servers that do not know them."""
    for name in COMMANDS[RUNS_PREFIX]:
        with pytest.raises(ValueError, match="no other state machine"):
            SharedFSM().apply(Log(1, 1, LogType.COMMAND, RUNS_PREFIX + dump_value([name])))
