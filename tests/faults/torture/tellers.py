"""The clients of `make faults NAME=torture ARGS=--sqlite`, and the checks of what they saw."""

import random
import threading
from collections import Counter
from typing import Any

from raft import NotAppliedError, RaftError
from raft.client import RaftClient
from tests.faults.torture.bank import ACCOUNTS, OPENING_BALANCE, pay
from tests.faults.torture.member import ANSWER_SECONDS
from tests.faults.torture.servers import Line, NoAnswerError, NothingSentError, World

TOTAL = OPENING_BALANCE * len(ACCOUNTS)
ACTIONS = {"transfer": 55, "repeat": 20, "read": 15, "stale read": 9.7, "snapshot": 0.3}  # weights
SOCKET_CHANCE = 0.4  # to send a transfer through the socket for programs on the server's host
RECENT = 20  # most repeats are of a teller's latest transfers, which no snapshot has yet
LOST_RESULT = "was not kept"  # in the error for a repeated operation id that has no stored result


class Book:
    """The responses that all tellers have received. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.answers: dict[str, list[int] | str] = {}  # the first receipt or error, by transfer id
        self.unknown: set[str] = set()  # transfers with an attempt that may have been applied
        self.latest = ""  # the latest transfer that got a receipt
        self.counts: Counter[str] = Counter()
        self.wrong: list[str] = []

    def note_transfer(self, name: str, answer: dict[str, Any]) -> None:
        """Record the outcome of one attempt, and compare it with the first answer."""
        with self._lock:
            if "ok" not in answer:
                self.counts["refused" if "refused" in answer else "unknown"] += 1
                if "refused" not in answer:
                    self.unknown.add(name)
                if LOST_RESULT in str(answer):
                    self.wrong.append(f"transfer {name} has lost its answer: {answer}")
            elif name in self.answers:
                self.counts["repeats"] += 1
                if (first := self.answers[name]) != answer["ok"]:
                    self.wrong.append(f"transfer {name} got {first}, and then {answer['ok']}")
            else:
                self.answers[name] = answer["ok"]
                is_overdraft = isinstance(answer["ok"], str)
                self.counts["overdrafts" if is_overdraft else "transfers"] += 1
                self.latest = self.latest if is_overdraft else name

    def note_read(self, server: str, expected: str, audit: dict[str, Any] | None) -> None:
        """Check a read. It must show the transfer `expected`, unless that is empty."""
        with self._lock:
            self.counts["reads"] += 1
            if audit is not None and audit["total"] != TOTAL:
                self.wrong.append(f"the balances on {server} add up to {audit['total']}")
            if expected and (found := audit["found"] if audit else 0) != 1:
                self.wrong.append(f"a read on {server} shows transfer {expected} {found} times")

    def violations(self, tables: dict[str, Any]) -> list[str]:
        """Return all that is wrong, given the tables that the servers have at the end."""
        balances = dict.fromkeys(ACCOUNTS, OPENING_BALANCE)
        receipts = {}
        for name, source, target, amount, receipt, *_ in tables["transfers"]:
            balances[source] -= amount
            balances[target] += amount
            receipts[name] = receipt
        applied = Counter(row[0] for row in tables["transfers"])
        paid = {name: got[0] for name, got in self.answers.items() if not isinstance(got, str)}
        undecided = self.unknown - self.answers.keys()
        wrong = {
            "acknowledged and lost": paid.keys() - applied.keys(),
            "refused and applied": applied.keys() - paid.keys() - undecided,
            "applied more than once": {name for name, count in applied.items() if count > 1},
            "stored with another receipt": {n for n in paid if receipts.get(n, paid[n]) != paid[n]},
            "balances that the transfers do not explain": {
                name for name, balance in tables["accounts"] if balances[name] != balance
            },
        }
        return self.wrong + [f"{what}: {sorted(some)}" for what, some in wrong.items() if some]


class Teller:
    """One client, which asks a random server each time."""

    def __init__(self, world: World, book: Book, number: int, seed: int) -> None:
        self._book = book
        self._number = number
        self._chance = random.Random(seed * 1000 + number)
        self._servers = list(world.servers.values())
        self._lines = {server.id: Line(server) for server in self._servers}
        self._sent: list[list[Any]] = []

    def run(self, clients: dict[str, RaftClient], pause: float, ended: threading.Event) -> None:
        """Send requests until the end. An unexpected exception is a violation."""
        try:
            while not ended.wait(self._chance.random() * 2 * pause):
                self._act(clients)
        except Exception as error:
            self._book.wrong.append(f"a teller got {error!r}")
            raise
        finally:
            for line in self._lines.values():
                line.hang_up()

    def _act(self, clients: dict[str, RaftClient]) -> None:
        chance = self._chance
        (action,) = chance.choices(list(ACTIONS), list(ACTIONS.values()))
        server = chance.choice([s for s in self._servers if s.client_port] or self._servers).id
        if action == "snapshot":
            self._ask(server, {"do": "snapshot"})
        elif action.endswith("read"):
            expected = self._book.latest if action == "read" else ""
            answer = self._ask(server, {"do": "audit", "name": expected})
            if "ok" in answer:
                self._book.note_read(server, expected, answer["ok"])
        else:
            command = self._draw(is_repeat=action == "repeat")
            if chance.random() < SOCKET_CHANCE:
                answer = _pay_through(clients[server], command)
            else:
                answer = self._ask(server, {"do": "pay", "command": command})
            self._book.note_transfer(command[1], answer)

    def _draw(self, *, is_repeat: bool) -> list[Any]:
        chance = self._chance
        if is_repeat and self._sent:
            return chance.choice(self._sent[-RECENT:] if chance.random() < 0.7 else self._sent)
        source, target = chance.sample(ACCOUNTS, 2)
        name = f"{self._number}.{len(self._sent)}"
        self._sent.append([source, name, target, chance.randint(1, OPENING_BALANCE // 2)])
        return self._sent[-1]

    def _ask(self, server: str, order: dict[str, Any]) -> dict[str, Any]:
        try:
            return self._lines[server].ask(order)
        except NothingSentError:
            return {"refused": "nothing sent"}
        except NoAnswerError:
            return {"unknown": "no answer"}


def _pay_through(client: RaftClient, command: list[Any]) -> dict[str, Any]:
    try:
        return {"ok": pay(client, command, ANSWER_SECONDS)}
    except NotAppliedError as error:
        return {"refused": repr(error)}
    except (RaftError, TimeoutError) as error:
        return {"unknown": repr(error)}


class Tellers:
    """Several tellers at work, until `end`."""

    def __init__(self, world: World, book: Book, count: int, pause: float, seed: int) -> None:
        self._ended = threading.Event()
        self._clients = {each.id: RaftClient(each.address) for each in world.servers.values()}
        self._threads = [
            threading.Thread(
                target=Teller(world, book, number, seed).run,
                args=[self._clients, pause, self._ended],
            )
            for number in range(count)
        ]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        """Wait for the requests in progress, and close the connections."""
        self._ended.set()
        for thread in self._threads:
            thread.join()
        for client in self._clients.values():
            client.close()
