"""Applies the log commands of durable functions, whose records are defined in `commands.py`.

Times are integer nanoseconds on the log clock. Every constant in this module affects the outcome of
commands. The constants are therefore part of the command set, and must never change.

So that stored logs replay alike, version 4 changes what a version 3 command decides only through
state that a version 4 command has created: a failed run that has a worker,
`RunRecord.cancel_pending`, `RunStore.is_v4_enabled`, a `ScheduleRecord`, and a run with a key.
"""

from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

from raft.encoding.results import dump_result
from raft.shared.fsm import run_keys
from raft.shared.fsm.keyspace import MISSING_ITEM, Item, Keyspace
from raft.shared.fsm.run_store import (
    DONE,
    FAILED,
    FINAL_STATES,
    PUBLIC_FIELD_COUNT,
    READY,
    RUNNING,
    WAITING,
    RunRecord,
    RunStore,
    WorkerRecord,
)
from raft.shared.fsm.schedules import ScheduleHandler

MIN_OWNERSHIP_NS = 2 * 10**9
"""Nanoseconds for which a live worker is sure to keep a run after `ClaimRun` or `RecordStep`."""
MAX_STEPS = 1000  # limit on the steps of one run, and separately on its signals
MAX_RESULTS = 10_000  # results of other runs that have room beside those signals, with version 4
MAX_STARTS = 1000  # limit on the calls in one `StartRuns` command
MAX_RUN_BYTES = 8 << 20  # size limit of one run, including its steps and signals
# Prefix of the namespaces that store run ids as keys. A key's version is its run's number.
RUN_IDS_PREFIX = "runs/"
RESULT_SIGNAL_PREFIX = "run "  # prefix of the signal name that delivers another run's result
MESSAGE_SIGNAL_PREFIX = "message "
REWIND_SIGNAL = "rewound"  # holds the note of `RewindRun`
# Passed as the namespace of `ReleaseLeases` to mean that the owner's workers may have died.
UNREACHABLE_MARKER = RUN_IDS_PREFIX
CANCEL_STEP = "cancel requested"
"""The name of the step that marks where a run was cancelled with cleanup.

No function has a step of this name. Its result lists the signals that the run had at that time.
"""

# Finished runs retained per function, counted separately for done and failed. Once version 4 is
# enabled, the limit no longer applies to failed runs.
_MAX_FINISHED_RUNS = 10_000
_MAX_SIGNALS = MAX_STEPS + MAX_RESULTS
_MAX_MESSAGE_KEY_BYTES = 32  # small enough to count as part of the overhead of a signal


def check_arguments(types: tuple[Any, ...], arguments: Sequence[Any]) -> None:
    """Raise `ValueError` unless the arguments match `types` and all integers fit in 62 bits.

    Commands call this before they change any state, so that a malformed command has no effect.
    """
    is_valid = len(types) == len(arguments) and all(map(isinstance, arguments, types, strict=False))
    for each in arguments:
        if type(each) is int and abs(each) >> 62:
            is_valid = False
    if not is_valid:
        raise ValueError("the arguments are not those of this command")


def check_report(state: str, delay: int | None, awaits: str) -> None:
    """Raise `ValueError` for a report after which a run could neither go on nor be deleted."""
    can_progress = delay is not None or state == READY or (state == WAITING and bool(awaits))
    if state not in (READY, WAITING, DONE, FAILED) or not can_progress:
        raise ValueError("this is no report of a run")


def message_signal(name: str, number: int) -> str:
    """Return the name of the signal that holds a run's message. `number` counts from 1 per name."""
    return f"{MESSAGE_SIGNAL_PREFIX}{name} {number}"


class RunCommandHandler:
    """Applies the commands of durable functions, each atomically. Used only on the FSM thread."""

    def __init__(self, keyspace: Keyspace) -> None:
        self.keyspace = keyspace  # provides the log clock, version and caller, and stores run ids
        self.store = RunStore()
        self.schedules = ScheduleHandler(keyspace, self)
        # `RunQueries.notify_waiters` consumes the next two attributes after each command, to
        # complete long polls. This one counts the events that may have made a run available to an
        # idle worker.
        self.pending_wakeups = 0
        self.finished_runs: list[RunRecord] = []  # runs that the current command has finished
        # By server, the version of the last `RenewWorker` from one of its clients. Snapshots omit
        # it, so no command may depend on it.
        self.last_heartbeats: dict[bytes, int] = {}

    # ---- commands from clients ----

    def start_run(
        self,
        function: str,
        key: str,
        digest: bytes,
        data: bytes,
        delay: int,
        priority: int,
        remember: int,
        parent: int,
    ) -> int:
        """Create a run and return its number.

        `key` is an idempotency key. If it is already in use, return the existing run's number when
        `digest` matches, and 0 when the arguments differ.
        """
        keyspace = self.keyspace
        if (existing := keyspace.find(RUN_IDS_PREFIX + function, key)) is not MISSING_ITEM:
            return existing.version if existing.value == digest else 0
        if key:
            keyspace.store(RUN_IDS_PREFIX + function, key, Item(digest, keyspace.version))
        run = RunRecord(keyspace.version, function, key, data, priority, remember)
        state, seconds = (WAITING, delay) if delay > 0 else (READY, None)
        self._transition(run, state, seconds, listeners=(parent,) if parent else ())
        self._count_event(run, "started")
        return run.number

    def start_runs(
        self,
        function: str,
        calls: Sequence[Sequence[Any]],
        delay: int,
        priority: int,
        remember: int,
        parent: int,
        replace: bool,
    ) -> tuple[list[int], list[int]]:
        """Create a run for each call, or none. See `StartRuns` for the result.

        Each new run takes a version of its own as its number.
        """
        if (conflict := self._find_id_conflict(function, calls)) is not None:
            return [], [conflict]
        keyspace, ids = self.keyspace, RUN_IDS_PREFIX + function
        state, due = (WAITING, keyspace.clock.now + delay) if delay > 0 else (READY, 0)
        listeners, number = (parent,) if parent else (), keyspace.version
        numbers: list[int] = []
        failed: list[int] = []
        for id, digest, data, key in calls:
            if id and (existing := keyspace.find(ids, id)) is not MISSING_ITEM:
                if (old := self.store.runs.get(existing.version)) and old.state == FAILED:
                    failed.append(len(numbers))
                numbers.append(existing.version)
            elif replace and (old := run_keys.replaceable_run(self.store, function, key)):
                if id:  # the run's end expires only its own id, so this one gets its TTL now
                    expiry = keyspace.clock.now + max(0, delay) + max(1, remember)
                    keyspace.store(ids, id, Item(digest, old.number, expiry))
                self._transition(old, state, max(0, delay) or None, data=data, priority=priority)
                numbers.append(old.number)
            else:
                keyspace.version = number
                if id:
                    keyspace.store(ids, id, Item(digest, number))
                fields = number, function, id, data, priority, remember, state, number, due
                self._add_run(RunRecord(*fields, listeners=listeners, key=key))
                numbers.append(number)
                number += 1
        return numbers, failed

    def _add_run(self, run: RunRecord) -> None:
        if run.key:
            run = run_keys.settle_turn(self.store, run)
        self.store.put(run)
        self.pending_wakeups += run.state == READY
        self._count_event(run, "started")

    def _find_id_conflict(self, function: str, calls: Sequence[Sequence[Any]]) -> int | None:
        """Return the position of the first call whose id was used with other arguments, or None.

        Raise `ValueError` if the list is malformed.
        """
        if len(calls) > MAX_STARTS or any(
            type(call) is not list or tuple(map(type, call)) != (str, bytes, bytes, str)
            for call in calls
        ):
            raise ValueError("the arguments are not those of this command")
        stored = self.keyspace.namespaces.get(RUN_IDS_PREFIX + function, {})
        digests: dict[str, bytes] = {}
        for position, (id, digest, _, _) in enumerate(calls):
            if (
                id
                and digests.setdefault(id, stored[id].value if id in stored else digest) != digest
            ):
                return position
        return None

    def wait_for_run(self, number: int, other: int) -> None:
        """Keep a run that has just been started waiting until the run `other` has finished."""
        self._suspend(self.store.runs[number], None, f"{RESULT_SIGNAL_PREFIX}{other}", "")

    def signal_run(self, number: int, name: str, value: bytes) -> bool:
        """Deliver a named signal to a run, and wake the run if it is waiting for that signal.

        Return False if the run is unknown or has ended, already has a signal with this name, or has
        reached its limits. A signal that the run is waiting for is exempt from the limits.
        """
        run = self.store.runs.get(number)
        if run is None or run.state in FINAL_STATES or name in run.answers:
            return False
        if name and run.awaits == name:
            self._transition(run, READY, answers={**run.answers, name: value})
        elif self._has_too_many(run, name) or run.estimated_size() + len(value) > MAX_RUN_BYTES:
            return False
        else:
            self.store.add_signal(run, name, value)
        return True

    def _has_too_many(self, run: RunRecord, name: str) -> bool:
        """Return True if a run has as many signals of the kind of `name` as it may have."""
        if len(run.answers) < MAX_STEPS:
            return False
        if not self.store.is_v4_enabled:
            return True
        if name.startswith(RESULT_SIGNAL_PREFIX):
            return len(run.answers) >= _MAX_SIGNALS
        return sum(not each.startswith(RESULT_SIGNAL_PREFIX) for each in run.answers) >= MAX_STEPS

    def cancel_run(self, number: int, result: bytes, error: str, keep: int) -> bool:
        """Mark a run as failed. Its worker finds out when it tries to record the current step."""
        run = self.store.runs.get(number)
        if run is None or run.state in FINAL_STATES:
            return False
        # A run with a key keeps its turn, and so its worker, until the current step has ended.
        worker = run.worker if run.key else 0
        self._transition(run, FAILED, keep, result=result, error=error, worker=worker)
        return True

    def stop_run(self, number: int, result: bytes, error: str, keep: int) -> bool:
        """Mark a run as failed, but leave it with its worker until the current step has ended.

        Until then the run counts toward its function's concurrency limit, and cannot be retried.
        """
        run = self.store.runs.get(number)
        if run is None or run.state in FINAL_STATES:
            return False
        self._transition(run, FAILED, keep, result=result, error=error, worker=run.worker)
        return True

    def interrupt_run(self, number: int, result: bytes, error: str, keep: int) -> bool:
        """Ask a run to clean up, by adding `CANCEL_STEP` to its steps, at most once.

        If the run is executing, the step is added when its current step has ended. A run that has
        never begun has nothing to clean up, and fails at once.
        """
        run = self.store.runs.get(number)
        if run is None or run.state in FINAL_STATES or not run.began:
            return self.cancel_run(number, result, error, keep)
        if any(name == CANCEL_STEP for name, _, _ in run.steps):
            return True
        if run.state == RUNNING:
            self.store.put(run._replace(cancel_pending=True))
        else:
            self._transition(run._replace(cancel_pending=True), run.state)
        return True

    def send_message(self, number: int, name: str, value: bytes, key: bytes) -> bool | None:
        """Deliver a message as the next numbered signal of `name`, unless `key` was used before.

        Return False if the run is unknown or has ended, and None if it has reached its limits.
        """
        if len(key) > _MAX_MESSAGE_KEY_BYTES:
            raise ValueError("the key of a message is too long")
        run = self.store.runs.get(number)
        if run is not None and key in run.message_keys:
            return True
        if run is None or run.state in FINAL_STATES:
            return False
        if not self.signal_run(number, _next_message_signal(run, name), value):
            return None
        if key:
            self.store.put(self.store.runs[number]._replace(message_keys=(*run.message_keys, key)))
        return True

    def awaits_signal(self, number: int, name: str) -> bool:
        """Return True if a run is waiting for the signal `name`."""
        run = self.store.runs.get(number)
        return run is not None and bool(name) and run.awaits == name

    def awaits_message(self, number: int, name: str, key: bytes) -> bool:
        """Return True if a run is waiting for this message, or has already received it."""
        run = self.store.runs.get(number)
        return run is not None and (
            key in run.message_keys or run.awaits == _next_message_signal(run, name)
        )

    def delete_run(self, number: int, free_id: bool) -> bool:
        """Delete a run that has ended. Its id expires as usual, or at once if `free_id` is set."""
        run = self.store.runs.get(number)
        if run is None or not run.has_ended:
            return False
        self.store.delete(number)
        if free_id:
            # Calls that have replaced a run with a key may have given it further ids.
            ids = None if run.key else [run.id]
            self.keyspace.delete_keys(RUN_IDS_PREFIX + run.function, ids, number)
        return True

    def retry_run(self, number: int, steps_to_keep: int | None) -> bool:
        """Make a run ready immediately, keeping its first `steps_to_keep` steps (all if None).

        Return False if the run is unknown, executing, done, sleeping or waiting for a signal.
        """
        run = self.store.runs.get(number)
        if run is None or run.worker or run.state == DONE or run.awaits or run.alarm:
            return False
        answers = {name: v for name, v in run.answers.items() if not self._is_stale_result(name, v)}
        self._set_id_ttl(run, None)
        self._transition(
            run,
            READY,
            tries=0,
            offers=0,
            result=b"",
            steps=run.steps[:steps_to_keep],
            answers=answers,
        )
        return True

    def rewind_run(self, number: int, steps_to_keep: int, note: bytes) -> bool:
        """Like `retry_run`, but also replace the run's `REWIND_SIGNAL` with `note`."""
        if not self.retry_run(number, steps_to_keep):
            return False
        run = self.store.runs[number]
        self.store.put(run._replace(answers={**run.answers, REWIND_SIGNAL: note}))
        return True

    def _is_stale_result(self, name: str, value: bytes) -> bool:
        """Return True if a signal holds the result of another run that has since been retried."""
        other = self.store.runs.get(_parse_result_signal(name))
        return other is not None and (other.state not in FINAL_STATES or other.result != value)

    # ---- commands from workers ----

    def renew_worker(
        self,
        number: int,
        description: str,
        functions: dict[str, int],
        ttl: int,
        node_process: int,
        active_runs: list[int],
    ) -> None:
        """Register a worker or renew its lease.

        `active_runs` lists the runs that the worker is executing. Any other run assigned to the
        worker becomes ready again after `MIN_OWNERSHIP_NS`: the response to its claim was lost, or
        a backup was restored.

        `node_process` identifies the node's process if the worker is embedded in it, and changes
        with each restart. Nothing observes the exit of an embedded worker, so its successor
        shortens the leases of the workers from the node's earlier processes.
        """
        for pair in functions.items():
            check_arguments((str, int), list(pair))
        if number >= 0:
            raise ValueError("the number of a worker is below 0")
        session = self.keyspace.caller_session
        server = session.partition(b"/")[0]
        if not node_process:
            if server not in self.last_heartbeats:
                known = self.last_heartbeats.items()
                self.last_heartbeats = {i: version for i, version in known if self.workers_of(i)}
            self.last_heartbeats[server] = self.keyspace.version
        for other in self.workers_of(server) if node_process else ():
            if other.home not in (0, node_process):
                self._shorten_lease(other)
        self._renew_lease(
            WorkerRecord(
                number, session, description, functions, max(ttl, MIN_OWNERSHIP_NS), node_process
            )
        )
        for run_number in sorted(self.store.runs_by_worker.get(number, ())):
            run = self.store.runs[run_number]
            if (
                run_number not in active_runs
                and run.heard + MIN_OWNERSHIP_NS <= self.keyspace.clock.now
            ):
                self._release(run)

    def claim_run(self, number: int) -> list[Any] | bool:
        """Assign the next ready run to a worker, and return the fields of the run's record.

        Return True if no run is ready, and False if the worker is not registered.
        """
        worker = self.store.workers.get(number)
        if worker is None:
            return False
        self._renew_lease(worker)
        run = self.store.runs.get(self.store.next_ready_run(worker.functions))
        if run is None:
            return True
        self._transition(
            run,
            RUNNING,
            worker=number,
            by=worker.about,
            began=run.began or self.keyspace.version,
            taken=self.keyspace.version,
            heard=self.keyspace.clock.now,
            tries=run.tries + 1,
            offers=run.offers + 1,
        )
        return copy_run_fields(self.store.runs[run.number])

    def record_step(self, number: int, token: int, position: int, name: str, value: bytes) -> bool:
        """Record the result of step `position`, and renew the worker's lease.

        A step that is already recorded is left unchanged. An empty `name` only renews the lease.
        Return False if `token` is stale, which means that the worker has lost the run.

        After a cancel during the step, the step is recorded, but the worker then loses the run.
        """
        run = self._get_owned_run(number, token)
        if run is None:
            return False
        self._renew_lease(self.store.workers[run.worker])
        is_kept = run.state != FAILED and not run.cancel_pending
        heard = self.keyspace.clock.now if is_kept else run.heard
        if name and position == len(run.steps):
            error = run.error if run.state == FAILED else ""
            step = name, self.keyspace.version, value
            run = self.store.add_step(run, step, tries=1, offers=1, error=error, heard=heard)
        else:
            self.store.put(run := run._replace(heard=heard))
        if run.state == FAILED:
            self._release(run)
        elif run.cancel_pending:  # the worker has not begun another try
            self._release(run._replace(tries=run.tries - 1, offers=run.offers - 1))
        return is_kept

    def report_run(
        self,
        number: int,
        token: int,
        state: str,
        delay: int | None,
        tries: int,
        awaits: str,
        alarm: str,
        result: bytes,
        error: str,
    ) -> bool:
        """Record the outcome of an attempt. Return False if the worker no longer owns the run."""
        check_report(state, delay, awaits)
        run = self._get_owned_run(number, token)
        if run is None:
            return False
        if run.state == FAILED:
            self._release(run)
            return False
        run = run._replace(tries=tries, result=result, error=error)
        if state != WAITING:
            self._transition(run, state, None if state == READY else delay)
        elif awaits or alarm:
            self._suspend(run._replace(offers=0), delay, awaits, alarm)
        else:
            self._transition(run, WAITING, delay)
            self._count_event(run, "retried")
        return True

    def _suspend(self, run: RunRecord, delay: int | None, awaits: str, alarm: str) -> None:
        if awaits and awaits in run.answers:  # the signal arrived while the run was executing
            self._transition(run, READY)
            return
        self._transition(run, WAITING, delay, awaits=awaits, alarm=alarm)
        other = self.store.runs.get(_parse_result_signal(awaits))
        if other is not None and other.state not in FINAL_STATES:
            listeners = dict.fromkeys([*other.listeners, run.number])
            self.store.put(other._replace(listeners=tuple(listeners)))
            self._fail_if_deadlocked(self.store.runs[run.number])
        elif _parse_result_signal(awaits):
            self.signal_run(run.number, awaits, other.result if other else b"")

    def _fail_if_deadlocked(self, run: RunRecord) -> None:
        if failure := run_keys.find_deadlock(self.store, run, _awaited_run):
            keep = run_keys.DEADLOCK_RETENTION_NS
            self._transition(run, FAILED, keep, result=failure[0], error=failure[1])

    def remove_worker(self, number: int) -> None:
        """Unregister a worker, and make its runs ready for other workers."""
        if self.store.workers.pop(number, None) is not None:
            self.store.timers.discard(number)
            # Wake another worker, in case this one was woken for a run that it never claimed.
            self.pending_wakeups += 1
            for each in sorted(self.store.runs_by_worker.get(number, ())):
                self._release(self.store.runs[each])

    def release_workers(self, owner: object, part: object) -> None:
        """Apply a `ReleaseLeases` command to the workers of a client session or a server.

        Without `part`, the client has exited and its workers are removed. If `part` is
        `UNREACHABLE_MARKER`, the workers may still be alive, so their leases are only shortened.
        """
        for worker in self.workers_of(owner) if isinstance(owner, bytes) else ():
            if not part:
                self.remove_worker(worker.number)
            elif part == UNREACHABLE_MARKER:
                self._shorten_lease(worker)

    def _shorten_lease(self, worker: WorkerRecord) -> None:
        self.store.put_worker(worker._replace(due=worker.heard + MIN_OWNERSHIP_NS))

    def workers_of(self, owner: bytes) -> list[WorkerRecord]:
        """Return the workers of one client session, or of all sessions on a server. Thread-safe."""
        workers = list(self.store.workers.values())
        return [each for each in workers if (each.session + b"/").startswith(owner + b"/")]

    # ---- timers ----

    def fire_timers(self) -> None:
        """Process expired timers: wake waiting runs, delete finished runs, remove dead workers."""
        store = self.store
        while (first := store.timers.first()) and first[0] <= self.keyspace.clock.now:
            run = store.runs.get(first[1])
            if run is None:
                self.remove_worker(first[1])
            elif run.state in FINAL_STATES:
                self._delete(run)
            else:
                slept = [(run.alarm, self.keyspace.version, b"")] if run.alarm else []
                self._transition(run, READY, steps=(*run.steps, *slept))

    # ---- helpers ----

    def _get_owned_run(self, number: int, token: int) -> RunRecord | None:
        """Return the run if its worker holds `token`. The run is running, or was just cancelled."""
        run = self.store.runs.get(number)
        return run if run is not None and run.worker and run.taken == token else None

    def _release(self, run: RunRecord) -> None:
        """Take a run from its worker. It becomes ready again, unless it was cancelled."""
        if run.state == RUNNING:
            self._transition(run, READY)
        else:
            self.store.put(run._replace(worker=0))
            self.pending_wakeups += 1
            self._pass_turn(run)

    def _delete(self, run: RunRecord) -> None:
        self.store.delete(run.number)
        self._pass_turn(run)  # a cancelled run may expire before its last step has ended

    def _pass_turn(self, run: RunRecord) -> None:
        """Make the next run with the key of `run` ready, if no run holds that key any longer."""
        if run.key and (following := run_keys.next_in_line(self.store, run)):
            self._transition(following, READY)

    def _renew_lease(self, worker: WorkerRecord) -> None:
        now = self.keyspace.clock.now
        # One command may renew a lease for each of its steps.
        is_renewed = (worker.heard, worker.due) == (now, now + worker.ttl)
        if not is_renewed or self.store.workers.get(worker.number) is not worker:
            self.store.put_worker(worker._replace(heard=now, due=now + worker.ttl))

    def _count_event(self, run: RunRecord, event: str) -> None:
        self.store.by_function[run.function].events[event] += 1

    def _transition(
        self, run: RunRecord, state: str, delay: int | None = None, **fields: Any
    ) -> None:
        """Move a run to a new state. Its worker loses it, unless `fields` names that worker.

        A run with a pending cancel does not wait. It becomes ready, so that it can clean up.
        """
        keyspace = self.keyspace
        if run.cancel_pending:
            run = run._replace(cancel_pending=False)
            if state not in FINAL_STATES:
                # The cleanup gets its own tries, but a crash on the last try still fails the run.
                fields = {"tries": 0, "offers": 0} if state == WAITING else {}
                marker = CANCEL_STEP, keyspace.version, dump_result(sorted(run.answers))
                run, state, delay = run._replace(steps=(*run.steps, marker)), READY, None
        due = 0 if delay is None else max(1, keyspace.clock.now + delay)
        changes: Mapping[str, Any] = {"worker": 0, "awaits": "", "alarm": "", **fields}
        self.pending_wakeups += (state == READY) + (run.state == RUNNING)
        run = run._replace(state=state, version=keyspace.version, due=due, **changes)
        if run.key:
            self.store.put(run := run_keys.settle_turn(self.store, run))
            self.pending_wakeups -= run.is_queued
            self._pass_turn(run)
        else:
            self.store.put(run)
        if state in FINAL_STATES:
            self._finish_run(run, delay or 0)

    def _finish_run(self, run: RunRecord, keep: int) -> None:
        self._count_event(run, run.state)
        self._set_id_ttl(run, max(keep, run.remember))
        self.finished_runs.append(run)
        for listener in run.listeners:
            self.signal_run(listener, f"{RESULT_SIGNAL_PREFIX}{run.number}", run.result)
        ended = self.store.by_function[run.function].by_state[run.state]
        is_limited = run.state == DONE or not self.store.is_v4_enabled
        if is_limited and len(ended) > _MAX_FINISHED_RUNS and (oldest := ended.first()):
            self._delete(self.store.runs[oldest[1]])

    def _set_id_ttl(self, run: RunRecord, ttl: int | None) -> None:
        if run.id:
            seconds = None if ttl is None else ttl / 1e9
            self.keyspace.set_ttl(RUN_IDS_PREFIX + run.function, run.id, run.number, seconds)


def copy_run_fields(run: RunRecord) -> list[Any]:
    """Return a run's public fields as a list that shares no mutable state with the stored record.

    A caller in the same process receives the list itself, and could otherwise modify replicated
    state.
    """
    return [*run[: PUBLIC_FIELD_COUNT - 1], dict(run.answers)]


def _next_message_signal(run: RunRecord, name: str) -> str:
    signals = (message_signal(name, number) for number in count(1))
    return next(signal for signal in signals if signal not in run.answers)


def _awaited_run(run: RunRecord) -> int:
    return _parse_result_signal(run.awaits)


def _parse_result_signal(signal_name: str) -> int:
    """Return the number of the run whose result a signal name refers to, or 0 for other signals."""
    digits = signal_name.removeprefix(RESULT_SIGNAL_PREFIX)
    return int(digits) if digits != signal_name and digits.isdecimal() and len(digits) < 20 else 0
