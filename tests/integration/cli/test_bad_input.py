"""Give bad values to every argument of every command, and check what the `raft` command prints."""

import argparse
import json
import math
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from unittest.mock import Mock

import pytest

from raft.cli.main import _parser, main
from raft.cli.output import dump_json
from raft.endpoint import Endpoint
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import Cluster

BAD_VALUES = [
    *("", " ", "-1", "0", "nan", "inf", "1e999", "9" * 30, "9" * 5000, "x" * 100_000, "²"),
    *("\udcff", "a\x1b[2J\nb", ".x", ":", "os:getenv", "missing/file", "folder", "file", "file/x"),
]
# Forms in which a bad value gets past the first check of an argument.
FORMS = {
    "settings": ["priority={}", "election_timeout={}", "trailing_logs={}"],
    "part": ["dict/{}"],
    "free": ["lock/{}"],
    "sockets": ["unix://{here}/{}"],
}
# Values for the other positional arguments, with which a command gets as far as possible.
GOOD_VALUES = {"action": "set", "part": "dict/flags", "folder": "ca", "command": "true"}


def commands(parser: argparse.ArgumentParser, *words: str) -> Iterator[tuple[str, ...]]:
    below = subcommands(parser)
    for word, each in below.items():
        yield from commands(each, *words, word)
    if not below:
        yield words


def subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    return next((each.choices for each in parser._actions if isinstance(each.choices, dict)), {})


def command_lines(words: tuple[str, ...], good: dict[str, str]) -> Iterator[list[str]]:
    """Yield the arguments of a command, with each bad value in each place."""
    parser = _parser()
    for word in words:
        parser = subcommands(parser)[word]
    arguments = [each for each in parser._actions if each.nargs != 0]
    for target in arguments:
        if target.dest == "sockets" and words[0] not in ("serve", "status", "doctor", "work"):
            continue  # all other commands treat it as `raft status` does
        if words == ("lock",) and target.dest == "command":
            continue  # it would be executed
        forms = ["{}", *FORMS.get(target.dest, [])]
        for value in (form.format(each, here=Path.cwd()) for form in forms for each in BAD_VALUES):
            options = [f"{target.option_strings[0]}={value}"] if target.option_strings else []
            options += ["--repeat"] if target.dest == "after" else []
            places = [
                value if each is target else good.get(each.dest, "n9")
                for each in arguments
                if not each.option_strings and not (each.nargs == "?" and target.dest == "free")
            ]
            yield [*options, *(["--", *places] if places else [])]


def strict_json(text: str) -> object:
    def refuse(word: str) -> None:
        raise ValueError(f"{word} is not JSON")

    found = json.loads(text, parse_constant=refuse)
    json.dumps(found, ensure_ascii=False).encode()  # fails for a lone surrogate
    return found


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Run a node without a network, in a working directory with a file and a folder."""
    monkeypatch.chdir(tmp_path)
    Path("file").write_text("text")
    Path("folder").mkdir()
    address = f"unix://{tmp_path}/s"
    monkeypatch.setenv("RAFT_SOCKET", address)
    with Cluster(1, make_fsm=SharedMachine) as cluster, Endpoint(cluster.leader().node, address):
        yield address


@pytest.fixture
def run(address, capfd, monkeypatch):
    """Return a function that runs a command, which neither waits nor changes this process."""

    def stop(*_, **__):
        raise KeyboardInterrupt

    for name, replacement in {
        "admin._NODE_WAIT_TIMEOUT": 0.001,
        "admin._catch_up_and_add_voter": lambda client, name, options: client.add_nonvoter(
            name, options.address
        ),
        "main._parser": cache(_parser),
        "runs.Worker": stop,
        "runs.configure_logging": lambda **_: None,
        "runs.sys.path": list(sys.path),
        "serve.start_service": stop,
        "serve.system.limit_malloc_arenas": lambda: None,
        "serve.configure_logging": lambda **_: None,
        "serve.sys.setswitchinterval": lambda _: None,
    }.items():
        monkeypatch.setattr(f"raft.cli.{name}", replacement)
    monkeypatch.setattr("logging.lastResort", None)
    monkeypatch.setenv("RAFT_WEB_TOKEN", "long enough for a token")

    def run(*arguments):
        try:
            status = main(arguments)
        except SystemExit as ended:
            status = ended.code
        return status, *capfd.readouterr()

    return run


@pytest.mark.slow
@pytest.mark.parametrize("words", list(commands(_parser())), ids=" ".join)
def test_a_bad_value_is_used_or_refused_in_one_line(words, run, address):
    number = Shared(address).durable(lambda: 1, name="sell").start().number
    if words[0] == "certificates" and words[1] != "create":
        assert run("certificates", "create", "ca")[0] == 0

    for turn, arguments in enumerate(command_lines(words, GOOD_VALUES | {"number": str(number)})):
        status, output, errors = run(*words, *arguments)

        what = f"{arguments!r:.200}"
        assert (output + errors).replace("\n", "").isprintable(), what
        assert status == 0 or output or len(errors.splitlines()) == 1, what
        if turn % 3 == 0 and words != ("lock",):  # its command shares the output
            status, output, errors = run(*words, "--json", *arguments)
            assert status == 0 or output or errors, what
            assert all(strict_json(text) is not None for text in (output, errors) if text), what


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["transfer", ""], "argument id: it is empty"),
        (["add", " ", "n2:1"], "argument id: it is blank"),
        (["shared", "dict/"], "argument part: 'dict/' has an empty name"),
        (["inspect", ""], "argument folder: it is empty"),
        (["recover", "", "--yes"], "argument node: it is empty"),
        (["certificates", "create", ""], "argument folder: it is empty"),
        (["certificates", "create", "ca", "--days", "-1"], "argument --days: "),
        (["work", "app", "--patience", "nan"], "argument --patience: "),
        (["work", "app", "--threads", "1000000"], "argument --threads: "),
    ],
)
def test_a_value_that_would_be_misread_is_named(run, arguments, told):
    status, _, errors = run(*arguments)

    assert (status, told in errors) == (2, True), errors


@pytest.mark.parametrize(
    ("value", "parsed"),
    [
        ([math.nan, math.inf, -math.inf], ["NaN", "Infinity", "-Infinity"]),
        ({math.inf: 1, None: 2, True: 3}, {"Infinity": 1, "null": 2, "true": 3}),
        (
            {1: "a", "1": "b", b"\x11": "c", 11: "d"},
            {"1 (int)": "a", "1": "b", "11": "c", "11 (int)": "d"},
        ),
        ({"\udcff": "\udcff"}, {"\\udcff": "\\udcff"}),
    ],
)
def test_json_is_strict_and_loses_no_member(value, parsed):
    assert strict_json(dump_json(value)) == parsed


def test_all_json_comes_from_one_function():
    sources = (Path(__file__).parents[3] / "raft/cli").glob("*.py")

    assert [each.name for each in sources if "json.dump" in each.read_text()] == ["output.py"]


@pytest.mark.parametrize("token", ["long enough for a token"])
def test_a_quoted_web_token_that_worked_still_logs_in(run, monkeypatch, token):
    create_server = Mock()
    monkeypatch.setattr(pytest.importorskip("waitress"), "create_server", create_server)
    monkeypatch.setattr("raft.cli.serve.listen_on_each", Mock())
    monkeypatch.setenv("RAFT_WEB_TOKEN", f'"{token}"\r')
    assert run("web")[0] == 0
    browser = create_server.call_args.args[0].test_client()

    def logs_in(typed):
        answer = browser.post(
            "/login", data={"token": typed}, headers={"Origin": "http://localhost"}
        )
        return answer.status_code == 303 and "wrong" not in answer.location

    assert [logs_in(f'"{token}"'), logs_in(token), logs_in('""')] == [True, len(token) > 16, False]
