"""Test the checks of `make faults NAME=torture ARGS=--sqlite`."""

import pytest

from tests.faults.torture.bank import STARTED, interrupted
from tests.faults.torture.tellers import TOTAL, Book

PAID = ["paid", "k0-0", "k0-1", 10, 77]


@pytest.fixture
def book():
    book = Book()
    book.note_transfer("paid", {"ok": [77, 90]})
    book.note_transfer("overdraft", {"unknown": "no answer"})
    book.note_transfer("overdraft", {"ok": "overdraft of 5"})
    book.note_transfer("unknown", {"unknown": "no answer"})
    book.note_transfer("refused", {"refused": "no leader"})
    return book


@pytest.mark.parametrize(
    ("transfers", "balance", "wrong"),
    [
        ([PAID], 90, None),
        ([PAID, ["unknown", *PAID[1:]]], 80, None),
        ([], 100, "acknowledged and lost"),
        ([PAID, PAID], 80, "applied more than once"),
        ([PAID, ["overdraft", *PAID[1:]]], 80, "refused and applied"),
        ([PAID, ["refused", *PAID[1:]]], 80, "refused and applied"),
        ([[*PAID[:4], 78]], 90, "stored with another receipt"),
        ([PAID], 100, "balances that the transfers do not explain"),
    ],
)
def test_the_final_tables_are_compared_with_the_answers(book, transfers, balance, wrong):
    found = book.violations({"transfers": transfers, "accounts": [["k0-0", balance]]})

    assert [text.partition(":")[0] for text in found] == ([wrong] if wrong else [])


@pytest.mark.parametrize(
    ("answer", "is_wrong"),
    [({"ok": "overdraft of 5"}, False), ({"ok": None}, True), ({"unknown": "was not kept"}, True)],
)
def test_a_repeated_transfer_must_get_its_first_answer(book, answer, is_wrong):
    book.note_transfer("overdraft", answer)

    assert bool(book.wrong) is is_wrong


@pytest.mark.parametrize(
    ("expected", "audit", "is_wrong"),
    [
        ("paid", {"total": TOTAL, "found": 1}, False),
        ("", None, False),
        ("paid", None, True),
        ("paid", {"total": TOTAL, "found": 0}, True),
        ("", {"total": TOTAL + 1, "found": 0}, True),
    ],
)
def test_a_read_must_add_up_and_show_the_latest_transfer(book, expected, audit, is_wrong):
    book.note_read("n1", expected, audit)

    assert bool(book.wrong) is is_wrong


def test_only_phases_that_a_process_did_not_survive_count_as_interrupted():
    begins, ends = "BANK restore begins", "BANK restore ends"
    log = "\n".join([STARTED, begins, ends, STARTED, begins, STARTED, begins])

    assert (interrupted(log, "restore"), interrupted(log, "snapshot")) == (1, 0)
