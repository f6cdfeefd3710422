"""Run every code block of the tutorial, in order, in a single shell.

Only the ports differ from the page. A `python` block is saved under the file name in its first
line, a `diff` block edits such a file, an `sh` block is executed, and a `text` block is the
expected output of the preceding commands.
"""

import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress
from itertools import islice
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/tutorial.md").read_text()
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
USE = re.compile(
    r"^from (\w+) import|(?:python|pytest --quiet) (\w+)\.py|(\w+):app|RAFT_APP=(\w+)", re.MULTILINE
)
TIMEOUT = 600  # seconds, on a busy machine


def used_by(text, files):
    """Return the saved modules that commands start or a program imports, directly or not."""
    names = {name for groups in USE.findall(text) for name in groups if name in files}
    return names.union(*(used_by(files[name], files) for name in names))


def edited(files, diff):
    """Return the name and the new text of the one saved module that has the lines to replace."""
    lines = diff.splitlines(keepends=True)
    old, new = ("".join(line[1:] for line in lines if line[0] != other) for other in "+-")
    names = [name for name, text in files.items() for _ in range(text.count(old))]
    assert len(names) == 1, f"this edit does not fit exactly one place: {diff}"
    return names[0], files[names[0]].replace(old, new)


def save(name, text):
    return f"cat >{name}.py <<'END_OF_FILE'\n{text}END_OF_FILE"


def translate(page):
    """Return a shell script that follows the page, and the expected outputs by file name."""
    prose = BLOCK.sub("", page)
    assert not re.search(r"```|~~~|\n\n {4}", prose), "a block is indented or not closed"
    script, outputs, files, unused, previous = [], {}, {}, set(), ""
    for number, (language, text) in enumerate(BLOCK.findall(page)):
        if language == "python":
            name = re.match(r"# (\w+)\.py\n", text)
            assert name, f"a program has no file name: {text}"
            script.append(save(name[1], text))
            assert name[1] not in unused, f"{name[1]}.py is replaced before it has run"
            files[name[1]] = text
            unused.add(name[1])
        elif language == "diff":
            module, program = edited(files, text)
            script.append(save(module, program))
            files[module] = program
        elif language == "sh":
            script.append(f'{{\n{text}}} >"$HOME/{number}.out"')
            unused -= used_by(text, files) | ({"conftest"} if "pytest --" in text else set())
        else:
            assert (language, previous) == ("text", "sh"), f"nothing runs this block: {text}"
            outputs[f"{number - 1}.out"] = text
        previous = language
    assert not unused, f"nothing runs these programs: {unused}"
    return "\n".join(script), outputs


def free_port_prefixes():
    """Yield numbers that give four free ports each when the digits 1 to 4 are appended."""
    for prefix in random.Random(os.getpid()).sample(range(1_000, 2_000), 100):
        with suppress(OSError):
            for digit in (1, 2, 3, 4):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", 10 * prefix + digit))
            yield prefix


def without_duration(output):
    return re.sub(r" +\[100%\]| in \d+\.\d+s", "", output)


@pytest.fixture
def home():
    """An empty folder whose path is short enough for socket files."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


@pytest.mark.skipif(not shutil.which("curl"), reason="the tutorial needs curl")
@pytest.mark.timeout(TIMEOUT + 30)
def test_every_step_prints_what_the_page_shows(home):
    raft_prefix, web_prefix = islice(free_port_prefixes(), 2)
    page = PAGE.replace("127.0.0.1:700", f"127.0.0.1:{raft_prefix}")
    script, outputs = translate(page.replace("127.0.0.1:800", f"127.0.0.1:{web_prefix}"))
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "HOME": str(home),
        "PIP_NO_INDEX": "1",  # pip only confirms that the packages are installed
        "RAFT_TEST_SCALE": "3",
    }
    with (home / "shell.log").open("wb") as log:
        shell = subprocess.Popen(
            ["bash", "-e", "-x", "-c", script],
            cwd=home,
            env=environment,
            stdin=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,
        )
    try:
        status = shell.wait(TIMEOUT)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
        for path in sorted([*home.glob("*.out"), *home.glob("tickets/*.log"), home / "shell.log"]):
            print(f"---- {path.name}\n{path.read_text()[-2000:]}")  # shown if the test fails

    assert status == 0
    assert {name: without_duration((home / name).read_text()) for name in outputs} == {
        name: without_duration(text) for name, text in outputs.items()
    }


@pytest.mark.parametrize(
    "block",
    [
        "```\nraft status\n```",
        "```diff\n-a line of no file\n+another line\n```",
        "```json\n[]\n```",
        "```text\noutput of nothing\n```",
        "```python\nprint('no file name')\n```",
        "```python\n# forgotten.py\nprint('never run')\n```",
        "1. A step:\n\n   ```sh\n   raft status\n   ```",
        "    raft status",
    ],
)
def test_a_block_that_would_not_run_is_rejected(block):
    translate(PAGE)
    with pytest.raises(AssertionError):
        translate(f"{PAGE}\n{block}\n")
