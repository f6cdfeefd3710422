"""Run the `raft.shared` programs in the guides exactly as printed."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from examples.ports import free_address
from raft.endpoint import Endpoint
from raft.shared import RunFailedError, make_node
from raft.testing import check_replay

ROOT = Path(__file__).parents[3]


def blocks(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


@pytest.fixture
def known(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """What the programs of a page define, beside a node at RAFT_SOCKET."""
    address = f"unix://{tmp_path}/raft.sock"
    monkeypatch.setenv("RAFT_SOCKET", address)
    settings = {"HOST": "n1", "MEMBERS": f"n1={free_address()}", "FOLDER": f"{tmp_path}/n1"}
    known: dict[str, Any] = {}
    with make_node(settings) as node, Endpoint(node, address):
        node.wait_for_leader(20)
        yield known
        known["shared"].close()


@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    ("name", "wanted"), [("visits", "visits: 1"), ("countdown", "step 1\nlift-off")]
)
def test_the_sample_programs_run(known, capsys, name, wanted):
    exec((ROOT / f"tests/manual/samples/{name}.py").read_text().replace("0.5", "0"), known)

    assert wanted in capsys.readouterr().out


@pytest.mark.timeout(60)
def test_each_program_of_the_guide_runs(known, capsys):
    programs = blocks("docs/shared.md")
    assert len(programs) == 9
    for program in programs:
        exec(program, known)
    for name in ("poller", "cleaner"):
        assert known[name].stop(20)

    said = capsys.readouterr().out
    assert "5 {'tea': 5}" in said
    assert "{'to': 'a@b.example'} 1" in said
    assert "go on" in said


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_each_program_of_the_guide_to_functions_runs(known, capsys):
    for program in blocks("docs/functions.md") + blocks("docs/replay-rules.md"):
        exec(program, known)
    with known["shared"].work():
        assert known["all_reports"].start([1, 2]).result(20) == [2, 4]

    assert "sending 17\npayment for 17\n" in capsys.readouterr().out
    known["test_an_approved_order_is_paid"]()


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_the_saga_of_the_guide_refunds_an_order_that_cannot_be_sent(known, capsys):
    def send(order):
        raise ConnectionError

    for program in blocks("docs/functions.md"):
        exec(program, known)
    known["send"] = send

    with pytest.raises(RunFailedError):
        check_replay(known["buy"], 18, 500)
    assert capsys.readouterr().out.count("refunding payment for 18\n") == 1
