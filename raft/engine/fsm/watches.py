"""Answers the polls of `watching/poller.py`, by running their questions again after commands.

In one *round*, each distinct question runs at most once, and then the polls are answered. A round
pauses for commands, and whenever it has used up its share of the FSM thread. New and costly
questions have budgets of their own, and skip a round instead of delaying it. Nothing is stored.

Watched queries get 5 % of the FSM thread's time, and up to 20 % more if they are new or slow. A
running query still delays commands. The metric `raft.watches.delay` shows how late the results are.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from operator import attrgetter
from typing import Any, NamedTuple

from raft.encoding.results import Raised, dump_answer
from raft.encoding.values import load_value
from raft.engine.fsm.state_machine import Applier
from raft.errors import NotAppliedError, ProtocolError
from raft.futures import Future
from raft.runtime import Runtime
from raft.status.findings import Finding, Kind
from raft.watching.poller import APPLIED_INDEX, CONFIRM_INTERVAL, CONFIRM_TIMEOUT, POLL_PREFIX

MAX_QUESTIONS = 10_000  # each question keeps its result in memory, and each round visits all
# Each budget gets this share of the FSM thread's time, so that watchers slow down, and not writers.
_SHARE = 0.1
# Quick rounds get less, because the many watchers that they wake compete with writers too.
# With the full share, writers beside 1,000 watchers kept only 0.73 of their rate.
_QUICK_SHARE = _SHARE / 2
# All these are seconds.
_BURST = 0.5  # the unused share of this much time may be spent at once
_SLICE = 0.002  # of a round, after which commands go first
# The cheapest questions that fit into this run in every round. It limits their sum, because with a
# limit for each question, 300 queries of 5 ms starved a cheap one.
_QUICK_TOTAL = 0.015
_MAX_UNEXPECTED_COST = 0.15  # more may be a pause of the process, which a budget would multiply
# The work of other threads and of the caller, who shares this host: for one poll's messages and
# read barrier, and for each question that it lists. Without the second charge, writers beside
# 1,000 watchers whose results change kept only 0.7 of their rate.
_POLL_COST, _LISTING_COST = 0.0005, 0.00002
_MAX_RESULT_AGE = 3.0  # a question then runs at the next poll, because it may read the time
_USUAL_COMMIT_DELAY = 0.05  # on a follower. Rounds that take longer gain little from earlier news
# A result that no poll lists is kept for this long, so that the next full poll can reuse it.
_RETENTION = CONFIRM_INTERVAL + 0.5
_SWEEP_INTERVAL = 0.5  # between the searches for such results, each of which visits all questions


class _Budget:
    def __init__(self, runtime: Runtime, share: float = _SHARE) -> None:
        self._now, self._share = runtime.monotonic, share
        self.available_at = -math.inf

    def charge(self, seconds: float) -> None:
        self.available_at = max(self.available_at, self._now() - _BURST) + seconds / self._share


@dataclass(eq=False, slots=True)
class _Question:
    request: bytes
    listed_at: float
    index: int = -1  # this and the rest describe the last run
    digest: bytes = b""
    data: bytes = b""
    ran_at: float = -math.inf
    has_read_clock: bool = False
    seconds: float = 0.0
    cost: float = 0.0  # the lesser of the last two durations, as other threads can prolong one


class _Poll(NamedTuple):
    digests: dict[_Question, bytes]  # of the results that the caller has
    refused: list[bytes]
    must_answer: bool
    since: int  # the applied index after its read barrier. An older result is not linearizable
    future: Future[Any]


class Watches:
    """The polls that wait on this server. FSM thread only, unless a method says otherwise."""

    def __init__(self, runtime: Runtime, machine: Applier) -> None:
        self._now, self._machine = runtime.monotonic, machine
        self._status = machine.features.status
        self._quick = _Budget(runtime, _QUICK_SHARE)
        self._slow, self._first = _Budget(runtime), _Budget(runtime)
        self._questions: dict[bytes, _Question] = {}
        self._polls: list[_Poll] = []
        self._round: Iterator[float] | None = None
        self._round_index = -1  # the applied index when the latest round began
        self._round_cost = 0.0
        self._unpaid = 0.0  # for polls. Charging them on arrival could starve the rounds
        self._due_at = math.inf  # of the next round, if nothing is applied before
        self._sweep_at = -math.inf
        advice = f"this node watches {MAX_QUESTIONS:,} distinct questions already. Combine some"
        self._refusal = b"refused", dump_answer(Raised(NotAppliedError(advice)))

    def add(self, request: bytes) -> Future[Any] | Raised:
        """Accept a poll, as `FSM.query` accepts a query whose result it defers."""
        began = self._now()
        try:
            must_answer, digests, *_ = load_value(request.removeprefix(POLL_PREFIX))
            known = list(digests.items())
            if not all(isinstance(question, bytes) for question in digests):
                raise TypeError("a question is not bytes")
        except (ProtocolError, ValueError, TypeError, AttributeError) as error:
            return Raised(ProtocolError(f"the poll of a watch is malformed: {error}"))
        poll = _Poll({}, [], must_answer, self._machine.index, Future())
        for key, digest in known:
            if key not in self._questions and len(self._questions) < MAX_QUESTIONS:
                self._questions[key] = _Question(key, began)
            if key in self._questions:
                poll.digests[self._questions[key]] = digest
            elif digest != self._refusal[0]:
                poll.refused.append(key)
        self._polls.append(poll)
        self._due_at = began
        self._unpaid += _POLL_COST + _LISTING_COST * len(known)
        return poll.future

    def reset(self) -> None:
        """Make the callers poll again, because a restore may go back before their read barriers."""
        polls, self._polls, self._questions, self._round = self._polls, [], {}, None
        for poll in polls:
            poll.future.fail(NotAppliedError("the node is restoring a snapshot"))

    def delay(self) -> float | None:
        """Return the seconds until `run_slice` is due, or None if nothing is watched."""
        if not (self._polls or self._questions):
            return None
        has_news = self._polls and self._round_index != self._machine.index
        due_at = -math.inf if self._round or has_news else self._due_at
        return max(0.0, max(due_at, self._quick.available_at) - self._now())

    def run_slice(self) -> None:
        """Begin or continue a round."""
        began, paid = self._now(), 0.0
        self._round = self._round or self._run_round()
        for seconds in self._round:
            paid += seconds
            if self._now() >= began + _SLICE:
                break
        else:
            self._quick.charge(min(self._unpaid, 2 * _QUICK_TOTAL))
            self._round, self._unpaid = None, 0.0
        self._quick.charge(min(self._now() - began - paid, _MAX_UNEXPECTED_COST))

    def hurry(self, poll: Future[Any]) -> None:
        """Try to answer a poll now, within the budget, and without delaying commands for long."""
        end = self._now() + _QUICK_TOTAL
        while not poll.done() and self.delay() == 0.0 and self._now() < end:
            self.run_slice()

    def _run_round(self) -> Iterator[float]:
        """Yield after each step, with its seconds if they are charged separately."""
        now = self._now()
        index = self._round_index = self._machine.index
        listed = self._forget_unlisted(now)
        polls, self._due_at = self._polls.copy(), now + _RETENTION + _SWEEP_INTERVAL
        is_confirming = any(poll.must_answer for poll in polls)
        for question, budget in self._assign_budgets(listed):
            is_old = question.index < index or question.ran_at < now - _MAX_RESULT_AGE
            if not (is_old or (is_confirming and question.has_read_clock)):
                continue
            if budget is self._quick:
                self._run(question)
                yield 0.0
            elif budget.available_at > self._now():
                self._due_at = min(self._due_at, budget.available_at)
            else:
                limit = max(2 * question.seconds, _MAX_UNEXPECTED_COST)
                self._run(question)
                budget.charge(min(question.seconds, limit))
                yield question.seconds
        for poll in polls:
            # A round's charge for its polls is capped, or a thousand clients would time out.
            began = self._now()
            self._answer(poll)
            seconds = self._now() - began
            self._unpaid += seconds
            yield seconds
        now = self._now()  # a long round must not outlast the retention
        for question in listed:
            question.listed_at = now

    def _forget_unlisted(self, now: float) -> list[_Question]:
        """Drop the polls that have ended, and old results. Return the other polls' questions."""
        self._polls = [poll for poll in self._polls if not poll.future.done()]
        listed: dict[_Question, bytes] = {}
        for poll in self._polls:
            listed |= poll.digests
        if now >= self._sweep_at:
            self._sweep_at = now + _SWEEP_INTERVAL
            self._questions = {
                key: each
                for key, each in self._questions.items()
                if each in listed or each.listed_at > now - _RETENTION
            }
        return list(listed)

    def _assign_budgets(self, questions: list[_Question]) -> list[tuple[_Question, _Budget]]:
        """Return each question with the budget that pays for it, least recently run first."""
        assigned, total = [], 0.0
        for question in sorted(questions, key=attrgetter("cost")):
            total += question.cost
            budget = self._quick if total <= _QUICK_TOTAL else self._slow
            assigned.append((question, budget if question.digest else self._first))
        self._round_cost = total if questions else self._round_cost
        return sorted(assigned, key=lambda each: each[0].ran_at)

    def _run(self, question: _Question) -> None:
        previous = question.seconds if question.digest else math.inf
        self._status.has_read_clock = False
        question.ran_at, question.index = self._now(), self._machine.index
        is_index = question.request == APPLIED_INDEX
        result = question.index if is_index else self._machine.query(question.request)
        if isinstance(result, Future):
            result.respond(None)
            result = Raised(TypeError("a query that returns a future cannot be watched"))
        question.data = dump_answer(result)
        question.digest = blake2b(question.data, digest_size=16).digest()
        question.has_read_clock = self._status.has_read_clock
        question.seconds = self._now() - question.ran_at
        question.cost = min(question.seconds, previous)

    def _answer(self, poll: _Poll) -> None:
        changed, skipped = dict.fromkeys(poll.refused, self._refusal), []
        for question, digest in poll.digests.items():
            if question.index < poll.since:
                skipped.append(question.request)
            elif question.digest != digest:
                changed[question.request] = question.digest, question.data
        if changed or poll.must_answer:
            poll.future.respond([POLL_PREFIX, changed, skipped])

    # ---- any thread ----

    def count(self) -> int:
        """Return the number of distinct questions."""
        return len(self._questions)

    def wants_commits(self) -> bool:
        """Return True if the leader should announce each commit, which costs it a message."""
        return bool(self._questions) and self._round_cost / _QUICK_SHARE < _USUAL_COMMIT_DELAY

    def cycle_seconds(self) -> float:
        """Return the time that one budget needs to pay for one run of every question."""
        return sum(each.cost for each in self._questions.copy().values()) / _SHARE

    def findings(self) -> Iterator[Finding]:
        """Warn if the queries are so slow that their watches may time out."""
        questions, cycle = self._questions.copy().values(), self.cycle_seconds()
        if questions and cycle > CONFIRM_TIMEOUT / 2:
            slowest = max(questions, key=attrgetter("cost"))
            # Only a dataclass's question has a name. The rest may be private data.
            head = slowest.request[:80].partition(b" ")[0].decode(errors="replace")
            name = f", `{head[1:]}`," if head[:1] == "@" and head[1:].isidentifier() else ""
            yield Finding(
                Kind.FORECAST,
                f"Forecast: Watches on this server can be {cycle:.0f} s late, and may time out."
                f" It watches {len(questions):,} queries, and the slowest{name} takes"
                f" {slowest.cost:.3f} s.",
                steps=["Watch fewer or cheaper queries, such as a counter that commands maintain."],
                cause="slow watches",
            )
