"""Seeded bugs in deployments under `Config.release`. Runs with `--releases` find them."""

from tests.faults.simulation.bugs.model import bug

_TESTS = "tests/integration/cluster/test_releases.py::"
_STALLS = "tests/faults/simulation/test_stalled_restores.py::"
_SLOW = "tests/faults/simulation/test_slow_switch.py::"
_OUTVOTED = "tests/faults/simulation/test_outvoted.py::"
_FOLLOWING = "tests/faults/simulation/test_following.py::"
_GUESTS = "tests/faults/simulation/test_guests.py::"

BUGS = (
    bug(
        "guest commits without proof",
        "a host with a new price stored it for an order that was acknowledged at the old one",
        "Effects.record",
        "effect != self._expected.get(index)",
        "False",
        caught_by=f"{_GUESTS}test_a_guest_stands_by_at_the_first_other_effect_and_keeps_the_rows_before_it",
    ),
    bug(
        "abort waits for a guest",
        "the leader waited for a guest to pause a command, whose effect the guest waited for",
        "SQLAborts._runs_new_commands",
        "report.can_apply() and not is_guest",
        "report.can_apply()",
        caught_by=f"{_GUESTS}test_a_command_beyond_its_budget_is_aborted_on_a_guest_too",
    ),
    bug(
        "outvoted server goes on",
        "a deployment gave all servers the state that a majority had contradicted",
        "ResultChecks._conclude",
        "self.outvoting_verdict = index",
        "pass",
        caught_by=f"{_OUTVOTED}test_a_deployment_takes_the_state_of_the_majority",
    ),
    bug(
        "restart forgets the verdict",
        "an outvoted server started from its own snapshot, and served it",
        "ReleaseTracker.check_snapshot",
        "NO_INDEX < self.outvoted_at >= index",
        "False",
        caught_by=f"{_OUTVOTED}test_a_server_without_the_majoritys_snapshot_does_not_use_its_own",
    ),
    bug(
        "outvoted caretaker sends its snapshot",
        "a lagging voter got the state that a majority had contradicted",
        "send_snapshot._open_newest_snapshot",
        "meta.index <= context.last_invalid_snapshot()",
        "False",
        caught_by=f"{_OUTVOTED}test_an_outvoted_leader_does_not_send_its_snapshot_to_a_lagging_voter",
    ),
    bug(
        "standby host is ready with an outdated object",
        "the first host of a rollout showed one of ten acknowledged writes",
        "StandbyCheck._track_snapshots",
        "shown >= (self._goal or commit_index)",
        "True",
        caught_by=f"{_FOLLOWING}test_a_standby_host_is_ready_only_once_its_object_has_the_writes",
    ),
    bug(
        "any release applies the log",
        "the last host of a rollout goes on applying commands with the old code",
        "VersionTracker._split_batch",
        "self.release.check(labels[0], log.index)",
        "pass",
        caught_by=f"{_TESTS}test_the_cluster_switches_at_the_second_of_three_hosts",
    ),
    bug(
        "caretaker lets the open release stop",
        "the release that a message had named was started and stopped, and sealed nothing",
        "Deployments._is_dispensable",
        "return not report.can_apply()",
        "return True",
        caught_by=f"{_TESTS}test_the_named_release_hands_the_state_over_even_if_it_is_stopped_at_once",
    ),
    bug(
        "standby leader keeps its older snapshot",
        "all servers stood by, and the one with the newest snapshot was never elected",
        "CaretakerHandover.on_tick",
        "if each.needs > own",
        "if False",
        caught_by=f"{_TESTS}test_of_servers_that_all_stand_by_the_one_with_the_newest_snapshot_leads",
    ),
    bug(
        "busy voter reopens the old release",
        "a restore held the GIL, and the cluster sealed and reopened its release without end",
        "Deployments._end_seal_if_due",
        "expected = self._add_busy_voters(voters)",
        "pass",
        caught_by=f"{_STALLS}test_a_switch_needs_one_restore_on_each_host",
    ),
    bug(
        "election ends the back-off of a switch",
        "each new term repeated a switch that had just been given up",
        "Deployments.__init__",
        "core.release_finding = None",
        "core.release_finding, self._release.failed_switch = None, FailedSwitch()",
        caught_by=f"{_STALLS}test_a_switch_that_was_given_up_backs_off_across_elections",
    ),
    bug(
        "switch waits for its slowest host",
        "one follower's slow disk paused all writes for 11 s in a deployment",
        "Deployments._pass_state_on",
        "name == sealed or is_overdue",
        "name == sealed",
        caught_by=f"{_SLOW}test_a_switch_waits_one_election_timeout_for_a_slow_restore",
    ),
    bug(
        "new leader of a switch counts the majority again",
        "a slow host did not answer the new leader in time, and leadership went back and forth",
        "Deployments._hand_over",
        "not name == self._sealed == ready[target.id].sealed",
        "name == self._sealed != ready[target.id].sealed",
        caught_by=f"{_SLOW}test_leadership_does_not_go_back_while_a_slow_host_stores_the_new_term",
    ),
)
