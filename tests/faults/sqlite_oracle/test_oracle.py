"""Compare `SQLiteFSM` with plain SQLite. `.ci/sqlite-oracle` repeats this on other versions."""

import re
import sqlite3
from contextlib import closing
from functools import partial
from random import Random

import pytest

from tests.amounts import amount
from tests.faults.sqlite_oracle.oracle import (
    CORPUS,
    Comparison,
    Reference,
    Stage,
    choose_parameters,
    describe,
    execute,
    read_stages,
)


@pytest.mark.parametrize("seed", range(amount(2, full=40)))
@pytest.mark.parametrize("name", CORPUS)
@pytest.mark.full(keep=8)
def test_an_application_behaves_as_on_plain_sqlite(tmp_path, name, seed):
    with closing(Comparison(tmp_path, f"{name} {seed}")) as comparison:
        comparison.run(read_stages(name), commands_per_stage=120)

    if name != "recent":
        assert comparison.counts["successes"] > comparison.counts["errors"] / 2


@pytest.mark.parametrize("name", CORPUS)
def test_the_corpus_is_valid_sql(name):
    """A typing error would fail alike on both sides, and so test nothing."""
    if name == "recent" and sqlite3.sqlite_version_info < (3, 53):
        pytest.skip("this SQLite is too old: see `make check-full PART=oracles`")
    parameters = choose_parameters(Random(0))
    with closing(Reference()) as reference:
        for script, commands in read_stages(name):
            assert reference.run_script(script, is_migration=True) is None
            for statements in commands:
                outcome = describe(reference.run(partial(execute, statements, parameters)))
                assert not re.match(r"\w+Error: (near|no such|.* has no column)", outcome), (
                    statements
                )


@pytest.mark.parametrize(
    ("setting", "difference"),
    [("reverse_unordered_selects", "select"), ("case_sensitive_like", "rows of t")],
)
def test_a_different_result_or_row_is_noticed(tmp_path, setting, difference):
    script = "create table t (a);\ninsert into t values (1), ('a' like 'A' and 1), (2);\n"
    with closing(Comparison(tmp_path, 0)) as comparison:
        comparison.reference.connection.execute(f"pragma {setting} = on")

        with pytest.raises(AssertionError, match=difference):
            comparison.run([Stage(script, [["select a from t"]])], commands_per_stage=1)
