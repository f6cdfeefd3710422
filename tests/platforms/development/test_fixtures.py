"""The pytest plugin and Django's test runner."""

import pytest

from tests.platforms.development.project import Project

pytestmark = pytest.mark.slow

_PYTEST = "-m", "pytest", "-pno:django", "-pno:cacheprovider", "-Werror", "-q"
_CONFTEST = 'pytest_plugins = ["raft.contrib.pytest"]'

_TESTS = """
    import subprocess, sys
    import pytest
    from raft import RaftClient

    cluster = RaftClient()

    @pytest.fixture(scope="module", autouse=True)
    def seed():
        cluster.call(b"\\r\\n\\x1a")

    @pytest.mark.parametrize("_", range(3))
    def test_each_test_begins_with_the_seed(_):
        assert cluster.call(b"x") == 2

    def test_a_child_process_finds_the_node():
        code = "import raft; print(raft.RaftClient().call(b'x'))"
        assert subprocess.check_output([sys.executable, "-c", code]).strip() == b"2"

    def test_without_the_node():
        pass
"""

_CLOCK = """
    class Clock:
        def apply(self, log):
            return log.appended_at

        def snapshot(self):
            return b""

        def restore(self, reader):
            pass
"""

_DJANGO_TESTS = """
    from django.test import SimpleTestCase
    from raft.contrib.django import client

    class First(SimpleTestCase):
        def test_one(self):
            self.assertEqual(client().call(b"x"), 1)

        def test_two(self):
            self.assertEqual(client().call(b"x"), 1)

    class Second(First):
        pass
"""


@pytest.mark.parametrize("app", ["journal:Journal", "shop:machine"])
def test_pytest_gives_each_test_a_fresh_node(project: Project, app: str) -> None:
    project.write("conftest.py", _CONFTEST)
    project.write("test_app.py", _TESTS)
    project.write(
        "shop.py",
        """
        from raftsqlite import SQLiteFSM

        def machine(folder):
            return SQLiteFSM(folder, lambda db, data: db["t"].insert({"data": data}).last_rowid)
        """,
    )
    temporary = project.folder / "t"
    temporary.mkdir()
    output = project.python(*_PYTEST, RAFT_APP=app, RAFT_TEST_REPLAY="1", TMPDIR=str(temporary))
    assert "5 passed" in output
    assert not list(temporary.glob("raft-*"))


def test_the_replay_finds_a_state_machine_that_is_not_deterministic(project: Project) -> None:
    journal = (project.folder / "journal.py").read_text()
    project.write("journal.py", "import os" + journal.replace("bytes(log.data)", "os.urandom(8)"))
    project.write("conftest.py", _CONFTEST)
    project.write("test_app.py", "def test_call(raft_node): raft_node.call(b'x')")
    done = project.run(*_PYTEST, RAFT_APP="journal:Journal", RAFT_TEST_REPLAY="1")
    assert b"1 failed" in done.stdout
    assert b"NotDeterministicError" in done.stdout


@pytest.mark.parametrize("first_line", ["import raft", ""], ids=["import first", "freeze first"])
def test_freezegun_sets_the_time_of_entries_and_stops_no_timeout(
    project: Project, first_line: str
) -> None:
    project.write("clock.py", _CLOCK)
    project.write(
        "frozen.py",
        f"""
        {first_line}
        import freezegun

        with freezegun.freeze_time("2030-01-01") as time:
            from clock import Clock
            from raft.service.dev_node import open_dev_node

            with open_dev_node("data", Clock()) as node:
                node.wait_for_leader(30)
                first = node.call(b"")
                time.tick(60)
                print(first, node.call(b""))
        from raft.runtime import THREADS
        began = THREADS.monotonic()
        with freezegun.freeze_time("2030-01-01"):
            assert 0 < THREADS.monotonic() - began < 60
        """,
    )
    assert project.python("frozen.py") == f"{1893456000 * 10**9} {1893456060 * 10**9}"


def test_django_runs_tests_and_a_node(project: Project) -> None:
    project.write(
        "settings.py",
        """
        SECRET_KEY = "test"
        INSTALLED_APPS = ["raft.contrib.django"]
        RAFT_APP = "journal:Journal"
        TEST_RUNNER = "raft.contrib.django.testing.Runner"
        RAFT_TEST_REPLAY = True
        """,
    )
    project.write(
        "manage.py",
        """
        from django.core.management import execute_from_command_line

        if __name__ == "__main__":
            execute_from_command_line()
        """,
    )
    project.write("test_app.py", _DJANGO_TESTS)
    project.variables["DJANGO_SETTINGS_MODULE"] = "settings"
    assert "Found 4 test" in project.python("manage.py", "test")
    assert "Found 4 test" in project.python("manage.py", "test", "--parallel", "2")

    node = project.start("manage.py", "raft", "serve", "--reload")
    node.wait_for("serving node=")
    assert "leader" in project.python("manage.py", "raft", "status").lower()
    node.stop()


def test_a_cluster_on_threads_and_a_simulation_run(project: Project) -> None:
    project.write(
        "test_app.py",
        """
        from journal import Journal
        from raft.testing import Cluster
        from raft.testing.simulation import simulate

        def commands(chance):
            return b"%d" % chance.randrange(10)

        def view(journal):  # a pickle also depends on which items are the same object
            return list(journal.commands)

        def test_cluster():
            with Cluster(3) as cluster:
                cluster.leader().node.apply(b"x").result(30)
                assert cluster.assert_same_state() == [b"x"]

        def test_simulation():
            simulate(Journal, commands, view=view, seeds=[1], seconds=2)
        """,
    )
    assert "2 passed" in project.python(*_PYTEST, RAFT_TEST_SCALE="5")
