"""Check that tests share code through plain modules, and never import each other.

Otherwise an edit to one test file can break another, and collecting one imports both.
"""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
# A pattern, because parsing every file takes seconds.
IMPORT = re.compile(r"^ *(?:from (?:tests|\.)\S* import (?:\([^)]*\)|.*)|import tests\..*)", re.M)
EXEMPT = {"integration/contrib/suites.py"}  # imports the package `tests` of another project


def imports_of_test_modules(source):
    return [found for found in IMPORT.findall(source) if re.search(r"\btest_", found)]


def test_no_module_imports_a_test_module():
    offenders = {
        name: found
        for path in TESTS.rglob("*.py")
        if (name := path.relative_to(TESTS).as_posix()) not in EXEMPT
        and (found := imports_of_test_modules(path.read_text(encoding="utf-8")))
    }

    assert offenders == {}, "move the shared names to a plain module beside the tests"


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_codec import name",
        "from tests.unit import (\n    fake_node,\n    test_codec,\n)",
        "    import tests.unit.test_codec",
        "from .test_codec import name",
    ],
)
def test_each_form_of_import_is_found(source):
    assert imports_of_test_modules(source)
    assert not imports_of_test_modules(source.replace("test_codec", "latest_codec"))
