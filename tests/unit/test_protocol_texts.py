"""Test that the error texts that clients and servers match on are the same in every release."""

import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft.compat import texts
from raft.shared.durable.replay.findings import (
    failing_step,
    with_failing_step,
    without_failing_step,
)

RELEASED = Path(__file__).parents[1] / "released"


def sources_of(release):
    with tarfile.open(RELEASED / release / "sources.tar.xz") as archive:
        files = [archive.extractfile(each) for each in archive if each.name.endswith(".py")]
        return "".join(file.read().decode() for file in files)


@pytest.mark.parametrize("release", ["2236290", "8be7f14", "0.1.0"])
def test_releases_send_the_texts_that_are_matched(release):
    sources = sources_of(release)

    assert 'f"' + texts.LEADER_IS_KNOWN.format("{leader_id}") + '"' in sources
    assert f'"{texts.NOT_A_VOTER}"' in sources
    assert f'"{texts.METHOD_NOT_OFFERED} ' in sources
    assert f'"{texts.UNEXPECTED_COMMAND}"' in sources


@pytest.mark.parametrize(
    ("text", "wording"),
    [
        (texts.DISK_LOSS_REASON, "another data directory, or another history, than before"),
        (texts.DISK_IS_UNFIT, "disk is not fit"),
        (texts.HAS_PROMISED, "it has promised a leader"),
        (texts.OLDER_TERM, "older term"),
        (texts.VOTED_FOR, "voted for "),
        (texts.LONGER_LOG, "log ends earlier than ours"),
    ],
)
def test_the_texts_that_decide_a_first_election_keep_their_released_wording(text, wording):
    assert text == wording


def test_the_matchers_recognize_what_released_servers_say():
    held_back = "raft.shared: version 1, and 3 waits for n2, n3"

    assert texts.names_a_leader("leader n1 is known")
    assert not texts.names_a_leader("no leader is known")
    assert texts.is_unknown_method(Exception("this endpoint does not offer 'apply'"))
    assert texts.voters_without("raft.shared", 3, held_back) == "n2, n3"
    assert texts.voters_without("raft.shared", 3, "raft.shared: version 3") == ""
    said = texts.VERSION_HELD_BACK.format(name="raft.shared", used=1, wanted=3, voters="n2, n3")
    assert said == held_back


def test_the_failing_step_is_stored_and_read_as_in_0_2_0():
    stored = "KeyError: 'no address'\nThe failing step is '3 charge'."

    assert texts.FAILING_STEP == "\nThe failing step is '{}'."
    assert with_failing_step("KeyError: 'no address'\n", "3 charge") == stored
    assert failing_step(SimpleNamespace(error=stored)) == "3 charge"
    assert failing_step(SimpleNamespace(error=f"{stored}\nmore")) == ""
    assert without_failing_step(stored) == "KeyError: 'no address'\n"
