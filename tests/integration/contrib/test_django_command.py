"""`manage.py raft` accepts the options of every management command."""

from unittest.mock import patch

import pytest

from raft.contrib.django.management.commands import raft as command


def forwarded(line):
    with patch.object(command, "main") as main, pytest.raises(SystemExit):
        command.Command().run_from_argv(["manage.py", "raft", *line.split()])
    return " ".join(main.call_args.args[0])


@pytest.mark.parametrize(
    "options",
    [
        "--settings=lock --pythonpath=b --verbosity=2 -v2",
        "--settings lock --pythonpath b --verbosity 2 -v 0",
        "--traceback --no-color --force-color --skip-checks",
    ],
)
@pytest.mark.parametrize(
    "line", ["{} serve", "serve {} --reload", "add lock a {}", "lock a --wait 1 {} ls -v 1"]
)
def test_djangos_options_are_taken_out(line, options):
    assert forwarded(line.format(options)).split() == line.format("").split()


@pytest.mark.parametrize(
    "line",
    [
        "--socket s lock --json a manage.py migrate --settings=b",
        "lock a -- ls -v 1",
        "shared dict/a -- --traceback",
        "add a b --no --s c",
        "--version",
        "serve --settings",
        "serve --settings --reload",
        "-v status",
    ],
)
def test_everything_else_is_left_to_raft(line):
    assert forwarded(line) == line


@pytest.mark.parametrize(
    ("line", "is_shown"),
    [
        ("inspect missing", False),
        ("inspect missing --traceback", True),
        ("--traceback inspect missing", True),
        ("inspect -- --traceback", False),
    ],
)
def test_traceback_shows_where_a_command_failed(line, is_shown, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        command.Command().run_from_argv(["manage.py", "raft", *line.split()])
    output, errors = capsys.readouterr()
    assert (ended.value.code, output) == (1, "")
    assert errors.startswith("Traceback") == is_shown
    assert errors.splitlines()[-1].startswith("raft: ")
