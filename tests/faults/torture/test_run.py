"""Test the components of the torture test that need no cluster."""

import subprocess
import sys
from pathlib import Path

import pytest

from raft import Log
from raft.testing.linearizability import Kind, Operation
from tests.faults.torture.clients import History
from tests.faults.torture.member import StampedRegisters
from tests.faults.torture.releases import changed_results, count_switches
from tests.faults.torture.run import check, compare, kinds, parse_arguments
from tests.faults.torture.servers import TortureError
from tests.faults.torture.sources import RELEASED, options_for
from tests.released.nodes import unpack

STATE = {"a": " 1.1 1.2", "b": " 2.1"}


@pytest.fixture
def history() -> History:
    """Clients have written 1.1 and 1.2, and do not know what became of 2.1 and 2.2."""
    history = History()
    for operation in (
        Operation(1, "a", Kind.WRITE, 0, 1, "1.1"),
        Operation(1, "a", Kind.CAS, 2, 3, "1.2", "1.1", swapped=True),
        Operation(1, "a", Kind.CAS, 4, 5, "1.3", "1.1", swapped=False),
        Operation(1, "a", Kind.READ, 6, 7, "1.2"),
        Operation(2, "b", Kind.WRITE, 0, None, "2.1"),
        Operation(3, "b", Kind.WRITE, 2, None, "2.2"),
    ):
        history.note("acknowledged", operation)
    return history


def test_a_state_that_fits_has_nothing_wrong(history: History) -> None:
    assert compare(history, STATE) == []


@pytest.mark.parametrize(
    ("values", "wrong"),
    [
        (" 1.2", "acknowledged and lost: ['1.1']"),
        (" 1.1 1.2 1.3", "refused and applied: ['1.3']"),
        (" 1.1 1.2 1.1", "applied more than once: ['1.1']"),
    ],
)
def test_a_state_that_does_not_fit_is_told(history: History, values: str, wrong: str) -> None:
    assert compare(history, STATE | {"a": values}) == [wrong]


def test_a_write_that_another_release_has_applied_again_is_found() -> None:
    old, new = StampedRegisters("r0"), StampedRegisters("r1")
    first, second = Log(9, 1, data=b'["a", "1.1"]'), Log(10, 1, data=b'["a", "1.2"]')
    results = {"1.1": old.apply(first), "1.2": new.apply(second)}
    assert changed_results(results, old.values | new.values) == []
    assert count_switches(old.values | new.values) == 1

    new.apply(first)

    assert changed_results(results, new.values) == [
        "write 1.1 was acknowledged as r0@9, and is now r1@9"
    ]


def test_a_round_in_which_nothing_was_acknowledged_does_not_pass(tmp_path: Path) -> None:
    with pytest.raises(TortureError, match="shows nothing"):
        check(History(), tmp_path, needs_porcupine=False)


def test_a_mixed_cluster_has_both_kinds_and_the_seed_tells_of_which_one_more() -> None:
    assert [kinds(3, seed, is_mixed=True) for seed in (4, 5)] == ["gpg", "pgp"]
    assert kinds(5, 5, is_mixed=True) == "pgpgp"
    assert kinds(3, 4, is_mixed=False) == "ppp"


def test_beside_a_released_state_every_other_server_from_the_second_on_has_its_sources() -> None:
    assert kinds(5, 4, is_mixed=False, has_released=True) == "prprp"


def test_durable_functions_can_run_beside_the_latest_release() -> None:
    options = parse_arguments(["--runs", "--released"])

    assert (options.runs, options.released) == (True, "0.1.0")


@pytest.mark.parametrize(
    ("name", "programs"),
    [
        ("2236290", ["member"]),
        ("8be7f14", ["member", "parts"]),
        ("0.1.0", ["member", "parts", "runs"]),
        ("0.2.0", ["member", "parts", "runs"]),
        ("0.3.0", ["member", "parts", "runs"]),
        ("0.4.0", ["member", "parts", "runs"]),
        ("0.5.0", ["member", "parts", "runs"]),
        ("0.6.0", ["member", "parts", "runs"]),
        ("0.7.0", ["member", "parts", "runs"]),
        ("0.8.0", ["member", "parts", "runs"]),
    ],
)
@pytest.mark.sampled
def test_the_programs_of_the_bench_run_with_released_sources(
    name: str, programs: list[str], tmp_path: Path
) -> None:
    sources = unpack(RELEASED / name / "sources.tar.xz", tmp_path)
    modules = ", ".join(f"tests.faults.torture.{program}" for program in programs)
    program = [sys.executable, "-c", f"import raft, {modules}; print(raft.__file__)"]

    found = subprocess.check_output(program, text=True, **options_for(sources))

    assert Path(found.strip()) == sources / "raft" / "__init__.py"


@pytest.mark.parametrize(
    ("arguments", "names"),
    [
        (
            ["--released", "1234567"],
            "0.1.0, 0.2.0, 0.3.0, 0.4.0, 0.5.0, 0.6.0, 0.7.0, 0.8.0, 2236290, 8be7f14",
        ),
        (
            ["--released", "cef9055"],
            "0.1.0, 0.2.0, 0.3.0, 0.4.0, 0.5.0, 0.6.0, 0.7.0, 0.8.0, 2236290, 8be7f14",
        ),
        (
            ["--released", "2236290", "--shared"],
            "0.1.0, 0.2.0, 0.3.0, 0.4.0, 0.5.0, 0.6.0, 0.7.0, 0.8.0, 8be7f14",
        ),
        (
            ["--released", "8be7f14", "--runs"],
            "0.1.0, 0.2.0, 0.3.0, 0.4.0, 0.5.0, 0.6.0, 0.7.0, 0.8.0",
        ),
    ],
)
def test_a_state_that_the_bench_cannot_run_is_refused_with_the_names_of_those_that_it_can(
    arguments: list[str], names: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parse_arguments(arguments)

    assert capsys.readouterr().err.endswith(f"These have it: {names}\n")
