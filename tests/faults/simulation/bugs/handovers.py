"""Seeded bugs that give the leadership to a server that is slow or behind."""

from tests.faults.simulation.bugs.model import bug

_TESTS = "tests/faults/simulation/test_successors.py::"

BUGS = (
    bug(
        "handover ignores a replay",
        "a restarted voter was made leader, and held all commands until it had replayed its log",
        "successors.best_successors",
        "stats.report.replay_seconds",
        "0",
        caught_by=f"{_TESTS}test_a_handover_passes_over_a_voter_that_replays",
    ),
    bug(
        "handover ignores the speed",
        "a stopping leader chose the first voter in the list, which was throttled",
        "successors.best_successors",
        "slowness_rank(peer, stats)",
        "0",
        caught_by=f"{_TESTS}test_a_handover_chooses_the_voter_that_has_answered_fastest",
    ),
    bug(
        "replaying leader hands over to any voter",
        "after a restart of all servers, leadership would go round in circles",
        "HealthHandover._has_current_voter",
        "each.answered_for and not each.report.replay_seconds",
        "each.answered_for",
        caught_by=f"{_TESTS}test_the_first_leader_stays_if_all_servers_replay",
    ),
)
