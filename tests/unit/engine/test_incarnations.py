"""Test disk-loss detection by incarnations, which identify each voter's data directory."""

import pytest

from raft.codec import dumps
from raft.consensus.disk_loss.incarnations import (
    INCARNATION_KEY,
    INCARNATION_RECORDS_KEY,
    IncarnationVerdict,
)
from raft.consensus.leader import Leader
from raft.consensus.state import HardState
from raft.messages import AppendEntriesRequest, IncarnationRecord, RequestVoteRequest, RPCHeader
from raft.observer import VoterReplacedObservation
from raft.testing.script import ScriptedNode, configuration_entry, entries, header, servers

THREE = servers("n1", "n2", "n3")
B, OTHER = "0b0b0b0b0b0b0b0b", "1c1c1c1c1c1c1c1c"


def node_with(configuration=THREE, **more):
    return ScriptedNode(configuration=configuration, log=entries(2, terms=(1,)), **more)


def note(node, server_id="n2", incarnation=B):
    node.core.incarnations.prepare_record(server_id, incarnation)()


def verdict(node, incarnation, server_id="n2"):
    return node.core.incarnations.verdict(server_id, incarnation)


def from_directory(incarnation, server_id="n2"):
    return RPCHeader(server_id, f"{server_id}:1", incarnation=incarnation)


def test_a_data_directory_gets_its_incarnation_once():
    node = node_with()

    again = node.restarted()

    assert node.core.header.incarnation == again.core.header.incarnation != ""
    assert node.store.get(INCARNATION_KEY).decode() == again.core.header.incarnation


def test_the_first_incarnation_is_new_then_known_and_another_one_is_another():
    node = node_with()

    assert verdict(node, B) is IncarnationVerdict.NEW
    note(node)
    assert (verdict(node, B), verdict(node, OTHER)) == (
        IncarnationVerdict.KNOWN,
        IncarnationVerdict.ANOTHER,
    )


def test_a_note_counts_only_once_it_is_durable():
    node = node_with()

    write = node.core.incarnations.prepare_record("n2", B)

    assert verdict(node, B) is IncarnationVerdict.NEW
    write()
    assert verdict(node, B) is IncarnationVerdict.KNOWN
    assert INCARNATION_RECORDS_KEY in node.store._values


def test_notes_outlive_a_restart():
    node = node_with()
    note(node)

    again = node.restarted()

    assert (verdict(again, B), verdict(again, OTHER)) == (
        IncarnationVerdict.KNOWN,
        IncarnationVerdict.ANOTHER,
    )
    assert verdict(again, "") is IncarnationVerdict.KNOWN, "what says nothing counts"


def test_two_notes_planned_at_once_are_both_kept():
    node = node_with()
    first = node.core.incarnations.prepare_record("n2", B)
    second = node.core.incarnations.prepare_record("n3", OTHER)

    first()
    second()

    assert (verdict(node, B), verdict(node, OTHER, "n3")) == (
        IncarnationVerdict.KNOWN,
        IncarnationVerdict.KNOWN,
    )


def test_a_restart_finds_that_an_id_was_removed_and_added_again():
    node = node_with()
    note(node)
    node.store.store_logs(
        [configuration_entry(3, 1, servers("n1", "n3")), configuration_entry(4, 1, THREE)]
    )

    again = node.restarted()
    assert verdict(again, OTHER) is IncarnationVerdict.NEW
    note(again)

    assert verdict(again.restarted(), OTHER) is IncarnationVerdict.ANOTHER, "the note is newer"


def test_of_two_voters_either_may_come_back_empty_also_after_a_restart():
    node = node_with(servers("n1", "n2"))
    note(node)

    assert verdict(node.restarted(), OTHER) is IncarnationVerdict.NEW


def test_a_change_to_two_voters_that_is_not_committed_is_not_enough():
    """What three had committed the two may lack."""
    node = node_with()
    node.core.membership.commit(1)
    note(node)

    node.core.membership.append(3, servers("n1", "n2"))

    assert verdict(node, OTHER) is IncarnationVerdict.ANOTHER
    node.core.membership.commit(3)
    assert verdict(node, OTHER) is IncarnationVerdict.NEW


# ---- learning from a leader ----


def told(node, *notes, logs=(), term=2):
    last, leader = node.core.raft_log.last(), from_directory("", "n3")
    request = AppendEntriesRequest(leader, term, last.index, last.term, logs, records=notes)
    assert node.ask(request).response.success


def test_a_follower_takes_a_leaders_notes_over_before_it_answers():
    node = node_with()

    told(node, IncarnationRecord("n2", B, 1))

    assert verdict(node.restarted(), OTHER) is IncarnationVerdict.ANOTHER


def test_a_follower_believes_its_own_note_unless_the_leaders_is_newer():
    node = node_with()
    note(node)

    told(node, IncarnationRecord("n2", OTHER, 1))
    assert verdict(node, B) is IncarnationVerdict.KNOWN
    told(node, IncarnationRecord("n2", OTHER, 3), logs=(configuration_entry(3, 2, THREE),))
    told(node, IncarnationRecord("n2", OTHER, 3))
    assert verdict(node, B) is IncarnationVerdict.ANOTHER


def test_a_follower_does_not_count_a_new_disk_before_it_has_the_configuration_that_admits_it():
    """That configuration may have demoted this follower, which the wiped server could elect."""
    node = node_with()
    note(node)

    told(node, IncarnationRecord("n2", OTHER, 3))

    assert verdict(node, OTHER) is IncarnationVerdict.ANOTHER


@pytest.mark.parametrize("previous", [(2, 1), (3, 2), (9, 2)])
def test_a_follower_counts_a_new_disk_only_once_its_log_matches_up_to_the_record(previous):
    """Its own configuration at index 4 never commits, and the leader's at index 3 is another."""
    node = ScriptedNode(log=[*entries(2, terms=(1, 1)), configuration_entry(4, 1, THREE)])
    node.core.incarnations.prepare_merge([IncarnationRecord("n2", B, 1)])()
    record = IncarnationRecord("n2", OTHER, 3)

    node.ask(AppendEntriesRequest(header("n3"), 2, *previous, records=(record,)))
    assert verdict(node, OTHER) is IncarnationVerdict.ANOTHER

    node.ask(AppendEntriesRequest(header("n3"), 2, 2, 1, (configuration_entry(3, 2, THREE),)))
    told(node, record)
    assert verdict(node, OTHER) is IncarnationVerdict.KNOWN


def test_a_record_from_a_configuration_that_never_committed_yields_to_a_later_leader():
    """The first leader had a configuration at index 9. The next readmits n2 at index 4."""
    node = node_with()
    told(node, IncarnationRecord("n2", B, 9))
    demotion = configuration_entry(3, 3, servers("n1", "n3", nonvoters=["n2"]))
    told(node, logs=(demotion, configuration_entry(4, 3, THREE)), term=3)

    told(node, IncarnationRecord("n2", OTHER, 4), IncarnationRecord("n3", "leader", 4), term=3)

    assert verdict(node, OTHER) is IncarnationVerdict.KNOWN
    assert verdict(node, B) is IncarnationVerdict.ANOTHER


@pytest.mark.parametrize("leaders_own", [(IncarnationRecord("n3", "leader", 9),), ()])
def test_a_record_ahead_of_the_log_is_kept_while_the_leader_may_have_its_entry(leaders_own):
    node = node_with()
    told(node, IncarnationRecord("n2", OTHER, 9))

    told(node, IncarnationRecord("n2", B, 1), *leaders_own, term=3)

    assert verdict(node, B) is IncarnationVerdict.ANOTHER


def test_a_delayed_request_does_not_bring_back_a_former_disk():
    node = node_with()
    told(node, IncarnationRecord("n2", OTHER, 3), logs=(configuration_entry(3, 2, THREE),))

    told(node, IncarnationRecord("n2", B, 1), IncarnationRecord("n3", "leader", 1))

    assert verdict(node, B) is IncarnationVerdict.ANOTHER


def test_a_leader_has_no_record_from_beyond_its_log():
    """Such a record would outrank the entry that readmits its server."""
    node = node_with()
    told(node, IncarnationRecord("n2", B, 9))
    HardState(3, "n1", "n1:1").save(node.store)
    node = node.restarted()

    node.start(Leader)

    assert node.core.incarnations.records == (IncarnationRecord("n2", B, 2),)


def test_nobody_is_told_about_himself():
    node = node_with()

    told(node, IncarnationRecord("n1", OTHER, 9))

    assert node.core.incarnations.records == ()


def test_a_known_incarnation_is_not_stored_again():
    node = node_with()
    told(node, IncarnationRecord("n2", B, 1))
    node.store.writes.clear()

    told(node, IncarnationRecord("n2", B, 1))

    assert node.store.writes == []


def test_a_note_is_void_once_the_removal_of_its_server_is_committed():
    """It may come from a server that lied, and claim to be newer than anything."""
    node = node_with()
    told(node, IncarnationRecord("n2", OTHER, 2**63))
    assert verdict(node, B) is IncarnationVerdict.ANOTHER

    node.core.membership.append(3, servers("n1", "n3"))
    node.core.apply_committed(3)
    node.core.membership.append(4, THREE)

    assert verdict(node, B) is IncarnationVerdict.NEW
    assert node.core.incarnations.records == ()


# ---- leaders with another past (conflict truncation) ----


def disown(node):
    node.core.incarnations.distrust("n2")()


def test_others_do_not_hear_of_a_disowned_leader_and_cannot_speak_for_it():
    """One that was led astray would disown the honest ones."""
    node = node_with()
    disown(node)

    told(node, IncarnationRecord("n2", B, 9))

    assert verdict(node, B) is verdict(node, "") is IncarnationVerdict.ANOTHER
    assert "n2" not in {
        note.server_id for note in node.core.incarnations.records_to_broadcast(header("n1"))
    }


def test_a_disowned_leader_counts_once_it_was_removed_and_added_again():
    node = node_with()
    disown(node)

    told(node, logs=(configuration_entry(3, 2, servers("n1", "n3")),))
    told(node, logs=(configuration_entry(4, 2, THREE),))

    assert verdict(node, OTHER) is IncarnationVerdict.NEW
    told(node, IncarnationRecord("n2", B, 4))
    assert verdict(node, B) is IncarnationVerdict.KNOWN


# ---- voting ----


@pytest.mark.parametrize(("incarnation", "granted"), [(B, True), ("", True), (OTHER, False)])
def test_a_candidate_that_has_forgotten_gets_no_vote(incarnation, granted):
    node = node_with()
    note(node)

    asked = node.ask(RequestVoteRequest(from_directory(incarnation), 5, 9, 4))

    assert asked.response.granted is granted
    assert node.core.hard_state.term == (5 if granted else 1)


def test_a_voter_that_has_forgotten_is_reported_with_what_to_do(caplog):
    node = node_with()
    note(node)

    for term in (5, 6):
        node.ask(RequestVoteRequest(from_directory(OTHER), term, 9, 4))

    assert node.events.count(VoterReplacedObservation("n2", B, OTHER)) == 1
    assert node.core.incarnations.replaced_voters() == ["n2"]
    assert caplog.text.count("once it has caught up, run `raft doctor`") == 1


# ---- pins: what the entry that gives a vote says ----


def pinned(index, incarnation):
    entry = configuration_entry(index, 1, THREE)
    extensions = dumps([["n2", incarnation, 0]])
    return entry._replace(extensions=extensions, checksum=0).sealed()


def stored(node, *logs):
    request = AppendEntriesRequest(from_directory("", "n3"), 2, 2, 1, entries=logs)
    assert node.ask(request).response.success


def test_a_server_that_knows_of_a_vote_knows_the_directory():
    node = node_with(servers("n1", "n3"))

    stored(node, pinned(3, B))

    assert (verdict(node, B), verdict(node, OTHER)) == (
        IncarnationVerdict.KNOWN,
        IncarnationVerdict.ANOTHER,
    )
    assert verdict(node.restarted(), OTHER) is IncarnationVerdict.ANOTHER


def test_a_restart_reads_pins_from_the_log():
    node = node_with(servers("n1", "n3"))
    node.store.store_logs([pinned(3, B)])

    assert verdict(node.restarted(), OTHER) is IncarnationVerdict.ANOTHER


def test_a_pin_outlives_the_compaction_of_its_entry():
    node = node_with(servers("n1", "n3"))
    stored(node, pinned(3, B))
    node.runtime.run()

    assert B.encode() in node.store.get(INCARNATION_RECORDS_KEY)


def test_a_pin_of_a_server_that_was_added_again_takes_the_place_of_the_note():
    node = node_with()
    note(node)

    stored(node, configuration_entry(3, 1, servers("n1", "n3")), pinned(4, OTHER))

    assert (verdict(node, OTHER), verdict(node, B)) == (
        IncarnationVerdict.KNOWN,
        IncarnationVerdict.ANOTHER,
    )


def test_extensions_of_somebody_else_say_nothing():
    node = node_with(servers("n1", "n3"))
    entry = configuration_entry(3, 1, THREE)._replace(extensions=b"\xff", checksum=0).sealed()

    stored(node, entry)

    assert verdict(node, OTHER) is IncarnationVerdict.NEW


@pytest.mark.parametrize("then", [servers("n1", "n3"), servers("n1", "n3", nonvoters=["n2"])])
def test_a_note_on_a_server_that_lost_its_vote_is_void(then):
    """It may have got it again, over a new directory, and this server not know it yet.

    It was emptied without a vote, say. The entry that promotes it says which one counts.
    """
    node = node_with()
    note(node, "n2")
    assert verdict(node, OTHER) is IncarnationVerdict.ANOTHER

    node.core.membership.append(3, then)
    assert verdict(node, OTHER) is IncarnationVerdict.NEW
    node.core.membership.append(4, THREE)

    assert verdict(node, OTHER) is IncarnationVerdict.NEW


def test_a_voter_that_was_rebuilt_is_not_named_any_more():
    """Each leadership that its newer term ended would have cost it more."""
    node = node_with()
    note(node)
    node.core.incarnations.report_excluded_voter("n2", OTHER)
    assert node.core.incarnations.replaced_voters() == ["n2"]

    members = node.core.membership
    members.append(3, servers("n1", "n3"))
    members.append(4, THREE)
    note(node, incarnation="third")

    assert node.core.incarnations.replaced_voters() == []


def test_a_pin_goes_with_its_entry():
    """The next leader adds another directory under the same id, and earlier in the log."""
    node = node_with(servers("n1", "n3"))
    stored(node, *entries(3, terms=(1, 1)), pinned(5, B))
    assert verdict(node, OTHER) is IncarnationVerdict.ANOTHER

    later = pinned(4, OTHER)._replace(term=3, checksum=0).sealed()
    logs = (*entries(3, terms=(3,)), later)
    asked = node.ask(AppendEntriesRequest(from_directory("", "n3"), 3, 2, 1, entries=logs))

    assert asked.response.success
    assert (verdict(node, B), verdict(node, OTHER)) == (
        IncarnationVerdict.ANOTHER,
        IncarnationVerdict.KNOWN,
    )


def test_a_truncation_lowers_the_records_of_its_entries_at_once_and_on_disk():
    node = node_with()
    told(node, IncarnationRecord("n2", B, 2))

    node.core.incarnations.truncate(2)
    assert [each.since for each in node.core.incarnations.records] == [1]

    node.runtime.run()
    assert [each.since for each in node.restarted().core.incarnations.records] == [1]


def test_a_later_epoch_does_not_make_an_earlier_record_of_another_disk_win():
    node = node_with()
    told(node, IncarnationRecord("n2", B, 1, epoch=5))

    told(node, IncarnationRecord("n2", OTHER, 0, epoch=9))

    assert verdict(node, B) is IncarnationVerdict.KNOWN


def test_no_record_of_a_leader_begins_or_ends_a_distrust():
    node = node_with()
    told(node, IncarnationRecord("n2", "disowned", 1))
    assert not node.core.incarnations.is_distrusted("n2")

    disown(node)
    told(node, IncarnationRecord("n2", B, 1, epoch=9))
    assert node.core.incarnations.is_distrusted("n2")


def test_a_distrust_can_be_cleared_without_the_other_records():
    node = node_with()
    note(node, "n3")
    disown(node)

    node.core.incarnations.clear_distrust()

    assert [each.server_id for each in node.core.incarnations.records] == ["n3"]


def test_an_old_copy_does_not_write_its_outdated_records_again():
    node = node_with()
    note(node)

    node.core.incarnations.prepare_clear()()
    note(node, "n3")

    assert [each.server_id for each in node.core.incarnations.records] == ["n3"]
