"""Test the simulations in which servers lose data or restart from an old copy of their disk."""

import pytest

from raft.testing.simulation.disk import DiskContent
from tests.faults.simulation.campaign.scenario import replay_command

pytestmark = pytest.mark.quick


def test_the_command_that_repeats_a_run_names_its_topic():
    assert replay_command(7, 3, 36.0, about="forgetting").endswith(" --seconds 36 --forgetting")


@pytest.mark.parametrize("part", ["logs", "values", "numbers", "snapshots"])
def test_a_copy_of_a_disk_lacks_what_is_written_later(part):
    content = DiskContent()
    copy = content.copy()

    getattr(content, part)[1] = b"later"

    assert copy == DiskContent()
