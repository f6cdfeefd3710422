"""Test that a recovery or a replay notices when it would change acknowledged writes."""

import pytest

from raft.engine.determinism.result_checks import ACCEPT
from raft.errors import CantRecoverError, InvalidConfigurationError
from raft.types import Configuration, LogType, Server
from tests.unit.sole_server import Machine, SoleServer, raiser


class Reworded(Machine):
    def apply(self, log):
        return f"number {super().apply(log)}"


class Forgetful(Machine):
    def apply(self, log):
        super().apply(log._replace(data=b""))
        return "ignored"


class RaisingLate(Machine):
    def apply(self, log):
        raise ValueError(super().apply(log))


@pytest.fixture
def server(tmp_path):
    """A server that has acknowledged the entries 3 and 4."""
    server = SoleServer(tmp_path)
    server.run(b"a", b"b")
    return server


def test_a_recovery_with_the_same_code_has_no_warning(server, caplog):
    caplog.clear()
    server.recover()
    assert caplog.text == ""


def test_a_recovery_in_which_an_acknowledged_command_raises_changes_nothing(server):
    with pytest.raises(CantRecoverError, match="entry 3 raised ValueError"):
        server.recover(Machine(raiser(ValueError())))
    assert (server.store.last_index(), server.snapshots.list()) == (4, [])


def test_a_command_that_failed_on_the_node_may_fail_in_the_recovery(tmp_path, caplog):
    server = SoleServer(tmp_path)
    server.run(b"a", fsm=RaisingLate())
    server.recover(Machine(raiser(ValueError())))
    assert "count=1" in caplog.text


def test_a_recovery_names_the_first_exception_of_the_commands_that_raise(tmp_path, caplog):
    server = SoleServer(tmp_path)
    server.run(b"a", b"b", fsm=RaisingLate())
    server.recover(RaisingLate())
    assert "count=2 first=ValueError(1) at " in caplog.text


def test_a_recovery_names_the_first_command_with_another_result(server, caplog):
    server.recover(Reworded())
    assert "variables index=3" in caplog.text


def test_the_log_is_not_dropped_for_a_snapshot_that_the_code_cannot_restore(server):
    with pytest.raises(CantRecoverError, match="on its own snapshot"):
        server.recover(Machine(on_restore=raiser(NotImplementedError())))
    assert server.store.last_index() == 4


def test_a_restore_that_works_only_on_a_new_machine_gets_a_warning(server, caplog):
    server.recover(Machine(on_restore=raiser(ValueError("the table exists"))))

    assert "the table exists" in caplog.text
    assert server.run() == ""
    assert server.fsm.commands() == [b"a", b"b"]


def test_a_machine_that_never_restores_at_startup_need_not_in_a_recovery(server):
    server.recover(fsm := Machine(), no_snapshot_restore_on_start=True)
    assert fsm.restores == 0


def test_a_known_host_without_its_port_is_refused(server):
    with pytest.raises(InvalidConfigurationError, match="no port"):
        server.recover(configuration=Configuration([Server("n1", "n1")]))


# ---- replays ----


def test_a_replay_with_the_same_results_is_not_reported(server):
    assert server.run() == server.run() == ""


@pytest.mark.parametrize("machine", [Forgetful, RaisingLate])
def test_a_changed_replay_is_reported_until_the_earlier_code_is_back(server, machine):
    for _ in range(2):
        assert "entry 3 has another result than n1" in server.run(fsm=machine())
    assert server.run() == ""


def test_a_write_that_the_wrong_code_has_acknowledged_is_reported_after_the_rollback(server):
    server.run(b"c", fsm=Forgetful())
    assert "acknowledged entry 6 with the code in between" in server.run()


def test_a_snapshot_of_the_changed_state_does_not_end_the_finding(server):
    node = server.start(Forgetful())
    node.snapshot().result(1)
    node.apply(b"c").result(1)
    server.stop()
    assert "entry 3" in server.run(fsm=Forgetful())


def test_an_operator_accepts_the_present_results_but_no_later_change(server):
    node = server.start(Forgetful())
    node._submit_apply(LogType.BARRIER, b"", ACCEPT, 1).result(1)
    assert node.explain() == []
    server.stop()
    assert server.run(fsm=Forgetful()) == ""
    assert "entry 3" in server.run()
