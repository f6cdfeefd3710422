"""A fake `SQLiteFSM`, and its peers' reports, for tests of the leader."""

from raft import LogType
from raft.encoding.sql_control import PAUSING_RULES, SQLReport, parse_control_entry
from raft.engine.versions.tracker import parse_version_entry
from raft.persistent import PersistentFSM
from tests.unit.roles.mixed_versions import Versioned, program

PASSED = 6


class Machine(Versioned, PersistentFSM):
    """Has the interface of a `SQLiteFSM`, and passes every rehearsal."""

    is_plain, failure, abort_request, has_tables = False, "", 0, True
    forced_abort, is_over_budget = 0, True

    def __init__(self, version, **fields):
        super().__init__()
        self.version, self._sql_control, self.own = (
            version,
            self,
            SQLReport(rules=1)._replace(**fields),
        )

    def report(self):
        return self.own

    def rehearse(self, log, version, is_obsolete):
        self.own = self.own._replace(rehearsed=log.index, verdict=PASSED)

    def budget_in_use(self):
        return self.own.max_steps

    def conclude(self, *_):
        return True

    def load_position(self, *_, **__):
        return None

    changed_rows = property(lambda _: {})
    store_position = start_rules = set_budget = load_position


def upgraded(name, own=0, **fields):
    report = SQLReport(rules=1, applied=10**6)._replace(**fields)
    return program(name, 0, own, rules=report.rules).reporting(sql=report)


def in_command(name, **fields):
    """Return a host that runs the command at index 2, and can pause it."""
    return upgraded(name, rules=PAUSING_RULES, applied=1, **fields)


def stick_under_the_first_rules(monkeypatch):
    """Let the leader be stuck in the command at index 2, in a log that keeps the first rules."""
    report = SQLReport(rules=PAUSING_RULES, applied=1, stuck=2)
    monkeypatch.setattr("raft.engine.services.Services.sql_report", lambda _: report)
    monkeypatch.setattr("raft.engine.versions.sql_coordinator.RULES_VERSION", 1)


def appended(led):
    """Return the version entries, control entries and commands of this leader."""
    logs = led.core.raft_log.entries(led.leader.start_index, 1000, 1 << 20)
    own = [log for log in logs if log.type is not LogType.NOOP]
    return [parse_version_entry(log) or parse_control_entry(log) or log.data for log in own]
