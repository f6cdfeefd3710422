"""The digest leaves out what depends on the version of SQLite."""

import pytest

from tests.unit.raftsqlite.fsm.driver import SCHEMA

BOXES = """
create virtual table r using {}(id, low, high, +label);
with n(i) as (select 1 union select i + 1 from n where i < 200)
insert into r select i, i, i + 1, 'a' from n order by i {}
"""


@pytest.mark.parametrize("rules", [1, 2])
def test_statistics_count_only_under_the_rules_of_0_3_0(start, rules):
    machine = start(SCHEMA, "insert into t values (1, 1)", has_new_rules=False)
    machine.control.start_rules(machine.log(), rules)
    before = machine.digest()
    machine.run("analyze")
    assert (machine.digest() == before) == (rules == 2)


@pytest.mark.parametrize(
    ("module", "change", "is_found"),
    [
        ("rtree", "label = 'b'", True),
        ("rtree", "id = 999", True),
        ("rtree", "high = 2.0000002", False),  # as 3.40 and 3.54 round differently
        ("rtree_i32", "high = 3", True),
    ],
)
def test_an_r_tree_counts_with_its_rows_and_not_its_nodes(start, module, change, is_found):
    first, second = (start(BOXES.format(module, order)) for order in ("asc", "desc"))
    assert first.digest() == second.digest()
    second.run(f"update r set {change} where id = 1")
    assert (first.digest() != second.digest()) == is_found
