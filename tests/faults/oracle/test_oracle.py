"""Run the oracle with fixed seeds, and test that it would notice a wrong run."""

import pytest

from tests.amounts import amount
from tests.faults.oracle.programs import (
    KEYED,
    TEMPLATES,
    TYPED,
    Statement,
    features,
    generate,
    is_stop_allowed,
    render,
    simplifications,
)
from tests.faults.oracle.run import MODES, check, compare, open_oracle
from tests.faults.oracle.world import Effect

SEEDS = range(amount(40, full=1000))
A, B, DONE = Effect(("a",), "k1"), Effect(("b",), "k2"), ("done", 1)
BROKEN = (Statement("broken", 2),)
STOPPED = "stopped", "advice"

pytestmark = pytest.mark.timeout(amount(120, full=900))


def test_random_programs_do_what_plain_python_does():
    with open_oracle() as oracle:
        counts, reports = check(oracle, SEEDS, max_reports=1)

    assert not counts["wrong"], reports[0]
    assert counts["stopped"] <= 0.2 * len(SEEDS)


def test_each_statement_with_typed_values_or_keys_does_what_plain_python_does():
    with open_oracle() as oracle:
        verdicts = {
            (kind, mode): oracle.judge((Statement(kind, 1), Statement("sleep", 2)), mode, 0)
            for kind in TYPED | KEYED
            for mode in MODES
        }

    others = {(kind, each.name) for (kind, _), each in verdicts.items() if each.name != "same"}
    assert others == {("typed_subclass", "stopped")}, verdicts


@pytest.mark.parametrize("kind", ["timestamp", "date"])
def test_a_value_from_outside_a_step_allows_only_the_stop_for_that_argument(kind):
    program = Statement(kind, 1), Statement("sleep", 2)

    with open_oracle() as oracle:
        verdict = oracle.judge(program, "moved", 0)

    assert verdict.name == "stopped", verdict
    assert not is_stop_allowed(program, verdict.reason.replace("`ignored`", "`item`"))
    assert not is_stop_allowed((Statement("client", 1),), verdict.reason)


def test_a_reordered_loop_never_gets_the_error_of_another_item():
    with open_oracle() as oracle:
        counts, reports = check(oracle, [747, 466913711], max_reports=1)

    assert not counts["wrong"], reports[0]


def test_a_replay_keeps_the_change_that_a_step_made_to_its_argument():
    program = Statement("modify_dict", 1), Statement("act", 2)

    with open_oracle() as oracle:
        assert oracle.judge(program, "replayed", 0) == ("same", "")


def test_an_error_from_the_result_of_another_item_stops_a_loop_over_a_set():
    with open_oracle() as oracle:
        assert check(oracle, [630], max_reports=0)[0] == {"stopped": 1}


def test_a_reordered_loop_never_loses_a_change_to_a_shared_argument():
    with open_oracle() as oracle:
        assert check(oracle, [283], max_reports=0)[0] == {"stopped": 1}


@pytest.mark.parametrize(
    "handler",
    [
        Statement("with_swallowing_class", 1, blocks=(BROKEN,)),
        Statement("except_raise", 1, blocks=(BROKEN, (Statement("modify_and_fail", 3),))),
    ],
    ids=["exit swallows the error", "handler catches a second error and raises the first"],
)
def test_a_handled_error_is_not_retried(handler):
    with open_oracle() as oracle:
        assert oracle.judge((handler,), "replayed", 0) == ("same", "")


@pytest.mark.parametrize(
    ("effects", "end", "may_stop", "verdict"),
    [
        ([A, B], DONE, False, "same"),
        ([A], STOPPED, True, "stopped"),
        ([A], STOPPED, False, "wrong"),
        ([B], STOPPED, True, "wrong"),
        ([A, A], STOPPED, True, "wrong"),
        ([A, B, B], STOPPED, True, "wrong"),
        ([A, B, B], DONE, True, "wrong"),
        ([A], DONE, True, "wrong"),
        ([A, A, B], DONE, True, "wrong"),
        ([A, B._replace(key=A.key)], DONE, True, "wrong"),
        ([A, B, Effect(("child",), "k3")], DONE, True, "wrong"),
        ([A, B], ("done", 2), True, "wrong"),
    ],
)
def test_effects_keys_and_results_are_compared(effects, end, may_stop, verdict):
    assert compare(effects, end, [A, B], DONE, may_stop=may_stop).name == verdict


def test_every_kind_of_statement_is_generated():
    assert set().union(*(features(generate(seed)) for seed in range(500))) >= TEMPLATES.keys()


def test_simplified_programs_are_valid_python():
    sources = [render(each) for seed in range(3) for each in simplifications(generate(seed))]

    assert all(compile(each, "<program>", "exec") for each in sources)
    assert len(sources) > 10
