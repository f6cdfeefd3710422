"""Test the `raft_node` pytest fixture in a separate pytest run, as users would use it."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]

MORE = """
import subprocess
import sys

import pytest

from raft.contrib.cachelib import RaftCache
from raft.shared import Shared, SharedMachine

here, there = Shared(), Shared("unix:///nowhere/production.sock")
lock, cache = here.lock("report", wait=0), RaftCache("unix:///nowhere/production.sock")
CHILD = "from raft.shared import Shared; print(Shared().counter('visits').add())"


@here.durable
def double(number):
    return 2 * number


@pytest.mark.parametrize("number", range(3))
def test_all_objects_of_a_module_meet_an_empty_node_again(number):
    assert [here.counter("visits").add(), there.counter("visits").add()] == [1, 2]
    assert cache.add("key", number)
    with lock, here.work():
        assert double.using(id="same").start(number).result(20) == 2 * number
    here.lock("left behind", wait=0).__enter__()


def test_a_child_process_finds_the_node():
    assert subprocess.check_output([sys.executable, "-c", CHILD]) == b"1\\n"
    assert here.counter("visits").get() == 1


class TestOwnMachine:
    @pytest.fixture
    def raft_machine(self):
        from examples.counter import Counter

        return SharedMachine(Counter())

    def test_it_runs_beside_the_shared_parts(self, raft_node):
        assert raft_node.call(b"1") == here.counter("visits").add() == 1
"""


def programs_of(page: str) -> dict[str, str]:
    guide = (ROOT / f"docs/{page}.md").read_text()
    return dict(re.findall(r"```python\n# (\S+\.py)\n(.*?)```", guide, re.DOTALL))


@pytest.mark.slow
@pytest.mark.parametrize(("page", "count"), [("testing", 4), ("testing-shared", 11)])
def test_each_test_of_the_guide_has_a_fresh_node(tmp_path: Path, page: str, count: int) -> None:
    more = programs_of("servers") if page == "testing" else {"test_more.py": MORE}
    if page == "testing-shared":
        for name in ("test_refunds.py", "test_offers.py"):
            more[name] = (ROOT / "examples/testing" / name).read_text()
    for name, content in (more | programs_of(page)).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)

    (long := tmp_path / ("long" * 30)).mkdir()  # too long for the path of a socket
    variables = {
        "PYTHONPATH": str(ROOT),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "TMPDIR": str(long),
    }

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{count} passed" in done.stdout
