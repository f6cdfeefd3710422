"""Check that pacing fails no generated program. `run.py` tries more seeds."""

import pytest

from tests.faults.simulation.programs.generator import draw_program, run_trial

pytestmark = pytest.mark.full

HARD_SEEDS = [
    pytest.param(133, id="quick_burst_between_two_slow_commands"),
    pytest.param(419, id="batches_with_overhead_after_a_slow_command"),
    pytest.param(514, id="timeout_of_few_batches"),
    pytest.param(560, id="apply_without_deadline_beside_slow_queries"),
    pytest.param(619, id="quick_burst_between_slow_commands_on_a_long_network"),
]


@pytest.mark.parametrize("seed", [*range(20), *HARD_SEEDS])
def test_a_program_that_works_without_pacing_fails_no_call(seed):
    trial = run_trial(seed)

    print(trial)
    assert trial.failures() == 0


def test_a_seed_always_draws_the_same_program():
    assert draw_program(1) == draw_program(1) != draw_program(2)
