"""References such as H4 or ELE-03 are defined, documented names exist, and scenarios are covered.

`tests/references.md` defines the references. `tests/scenarios.md` is the catalogue of scenarios: a
test names the rows that it covers in its docstring or in a comment.
"""

import re
from functools import cache
from pathlib import Path

import pytest

from tests.manual.links import dead_links

# Reading all sources takes long on a busy machine.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

ROOT = Path(__file__).resolve().parent.parent

SCENARIO = r"\b(?!CRC|UTF)[A-Z]{3}-\d\d\b"
FAULT = r"\b[HS]\d{1,2}\b"
NUMBERED_RULE = rf"\b(?i:departures?|laws?)[\s#]+\d+|{FAULT}"


def scenarios_in(text: str) -> set[str]:
    """Return the scenarios that a text names; "A-01…03" names three."""
    found = set(re.findall(SCENARIO, text))
    for area, first, last in re.findall(r"\b([A-Z]{3})-(\d\d)…(\d\d)\b", text):
        found |= {f"{area}-{n:02}" for n in range(int(first), int(last) + 1)}
    return found


def first_cells(text: str) -> str:
    """Return the first cell of each row of a page's tables."""
    return "\n".join(re.findall(r"^\| ([^|]+) \|", text, re.MULTILINE))


def named_paragraphs(page: str, heading: str) -> list[str]:
    """Return the bold names that begin the paragraphs under a heading, in lower case."""
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [name.lower() for name in re.findall(r"^\*\*(.+?)\.?\*\*", section, re.MULTILINE)]


REFERENCES = (ROOT / "tests" / "references.md").read_text()
ARCHITECTURE = (ROOT / "docs" / "architecture.md").read_text()
RULES = (ROOT / "docs" / "design-rules.md").read_text()
CATALOGUE = (ROOT / "tests" / "scenarios.md").read_text()

SCENARIOS = scenarios_in(first_cells(CATALOGUE))
FAULTS = set(re.findall(FAULT, first_cells(REFERENCES)))
DIFFERENCES = named_paragraphs(RULES, "Differences from hashicorp/raft")
EXCUSED = scenarios_in(first_cells(CATALOGUE.partition("\n## Not tested here\n")[2]))

FOLDERS = ("raft", "raftsqlite", "tests", "benchmarks", "examples", "docs")
FILES = {
    path: path.read_text()
    for folder in FOLDERS
    for path in sorted((ROOT / folder).rglob("*"))
    if path.suffix in {".py", ".md"}
    and path not in {Path(__file__), ROOT / "tests/references.md", ROOT / "tests/scenarios.md"}
}


def undefined(text: str) -> set[str]:
    """Return what a text refers to and no page defines."""
    return (scenarios_in(text) - SCENARIOS) | (set(re.findall(FAULT, text)) - FAULTS)


def test_all_references_in_the_repository_are_defined() -> None:
    found = {str(path.relative_to(ROOT)): undefined(text) for path, text in FILES.items()}

    assert {path: names for path, names in found.items() if names} == {}


def test_an_undefined_reference_is_found() -> None:
    text = "ELE-03, ELE-99, BEN-02, H4, H99"

    assert undefined(text) == {"ELE-99", "BEN-02", "H99"}


@cache
def words_in_sources() -> set[str]:
    sources = "\n".join(text for path, text in FILES.items() if path.suffix == ".py")
    return set(re.findall(r"\w+", sources))


def dead_names(page: str) -> list[str]:
    """Return the names in backticks with a word that is nowhere in the sources."""
    words = words_in_sources()
    names = set(re.findall(r"`([A-Za-z_][\w.]*)`", page))
    return sorted(name for name in names if set(name.split(".")) - words)


def test_names_in_the_architecture_exist() -> None:
    foreign = r"## (From hashicorp/raft|Interpreter tricks).*?(?=\n## |\Z)"
    ours = re.sub(foreign, "", ARCHITECTURE + RULES, flags=re.S)

    assert dead_names(ours) == []
    assert dead_names("`Commitment._recalculate` and `Commitment._reca1culate`") != []


def test_links_between_pages_lead_somewhere() -> None:
    folders = ("docs", "examples", "benchmarks", "tests")
    pages = [*ROOT.glob("*.md"), *(page for it in folders for page in (ROOT / it).rglob("*.md"))]

    assert dead_links(pages) == []


def test_each_fault_is_referred_to() -> None:
    assert set(re.findall(FAULT, " ".join(FILES.values()))) == FAULTS


def test_each_difference_is_named_by_a_test() -> None:
    tests = " ".join(
        text
        for path, text in FILES.items()
        if path.is_relative_to(ROOT / "tests") and path.suffix == ".py"
    )

    assert DIFFERENCES
    assert [name for name in DIFFERENCES if name not in tests] == []


def test_the_product_cites_no_rule_by_number() -> None:
    found = {
        str(path.relative_to(ROOT)): re.findall(NUMBERED_RULE, text)
        for path, text in FILES.items()
        if path.relative_to(ROOT).parts[0] in ("raft", "raftsqlite")
    }

    assert "raft/node.py" in found
    assert {path: numbers for path, numbers in found.items() if numbers} == {}


@pytest.mark.parametrize("text", ["departure 21", "Laws 4 and 5", "law\n    # 3", "(H15)", "S5"])
def test_a_numbered_rule_is_found(text: str) -> None:
    assert re.search(NUMBERED_RULE, text)


def test_each_scenario_is_covered_or_excused() -> None:
    tests = [text for path, text in FILES.items() if "tests" in path.parts]
    contracts = [text for path, text in FILES.items() if "contract" in path.name]
    covered = scenarios_in(" ".join([*tests, *contracts]))

    assert SCENARIOS
    assert sorted(SCENARIOS - covered - EXCUSED) == []
    assert sorted(EXCUSED & covered) == []
