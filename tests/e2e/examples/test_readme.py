"""Run the README's programs and the manual's `open_node` programs exactly as printed."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from examples.ports import free_address

ROOT = Path(__file__).resolve().parents[3]
README = (ROOT / "README.md").read_text()


def python_blocks(text: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", text, re.DOTALL)


def run(*arguments: str, folder: Path) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env={"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        timeout=40,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.quick
@pytest.mark.timeout(60)  # two starts with an election each
def test_the_counter_of_the_guide_replays_its_log(tmp_path: Path) -> None:
    program = python_blocks((ROOT / "docs/state-machines.md").read_text())[0]
    (tmp_path / "counter.py").write_text(program.replace("127.0.0.1:7001", free_address()))

    assert run("counter.py", folder=tmp_path) == "3\n"
    assert run("counter.py", folder=tmp_path) == "6\n"


@pytest.mark.timeout(60)
def test_the_program_with_the_go_api_forms_a_cluster_of_two_voters(tmp_path: Path) -> None:
    counter = python_blocks(README)[0]
    program = python_blocks((ROOT / "docs/porting.md").read_text())[0]
    for number in "12":
        program = program.replace(f"127.0.0.1:700{number}", free_address())
    voters = "    print(*(each.id for each in n1.get_configuration().result().voters()))\n"
    program = program.replace("    n1.remove_server", voters + "    n1.remove_server") + voters
    (tmp_path / "counter.py").write_text(counter)
    (tmp_path / "cluster.py").write_text(program)

    assert run("cluster.py", folder=tmp_path) == "3\nn1 n2\nn1\n"


@pytest.mark.skipif(not shutil.which("curl"), reason="the README needs curl")
@pytest.mark.timeout(150)
def test_three_nodes_count_the_requests_of_the_flask_view_across_a_restart() -> None:
    _install, script = re.findall(r"```sh\n(.*?)```", README, re.DOTALL)
    address = free_address()
    script = script.replace("127.0.0.1:5000", address)
    for number in "123":
        script = script.replace(f"127.0.0.1:700{number}", free_address())
    with tempfile.TemporaryDirectory() as folder:  # its path is short enough for a socket file
        for name, program in zip(("counter.py", "web.py"), python_blocks(README)[:2], strict=True):
            Path(folder, name).write_text(program)
        done = subprocess.run(
            ["bash", "-c", script * 2],
            cwd=folder,
            env={
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "PYTHONPATH": str(ROOT),
                "FLASK_RUN_PORT": address.partition(":")[2],
            },
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )

    assert done.stdout == "1\n2\n", done.stderr


@pytest.mark.timeout(60)  # two starts with an election each
def test_the_sqlite_program_adds_one_order_in_each_run(tmp_path: Path) -> None:
    program = (ROOT / "tests/manual/samples/orders.py").read_text()
    (tmp_path / "orders.py").write_text(program.replace("127.0.0.1:7001", free_address()))

    assert run("orders.py", folder=tmp_path) == "orders: 1\n"
    assert run("orders.py", folder=tmp_path) == "orders: 2\n"


@pytest.mark.timeout(60)  # two starts with an election each
def test_the_counter_counts_its_starts(tmp_path: Path) -> None:
    run("-m", "examples.counter", "data", folder=tmp_path)

    assert run("-m", "examples.counter", "data", folder=tmp_path).startswith("started 2 times")


@pytest.mark.parametrize("link", re.findall(r"\]\(([\w./]+)\)", README))
def test_the_map_of_the_documents_leads_somewhere(link: str) -> None:
    assert (ROOT / link).exists()


@pytest.mark.parametrize("target", sorted(set(re.findall(r"^make (\w+)", README, re.MULTILINE))))
def test_the_make_targets_exist(target: str) -> None:
    assert re.search(rf"^{target}:", (ROOT / "Makefile").read_text(), re.MULTILINE)


def test_the_nodes_help_explains_its_options() -> None:
    text = run("-m", "examples.kv.node", "--help", folder=ROOT)

    assert all(option in text for option in ("--id", "--raft", "--http", "--data", "--join"))


def test_a_node_that_cannot_run_says_why_in_one_line(tmp_path: Path) -> None:
    arguments = ["--id", "n1", "--raft", "nowhere", "--http", "127.0.0.1:1"]
    done = subprocess.run(
        [sys.executable, "-m", "examples.kv.node", *arguments, "--data", str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )

    assert done.returncode == 1
    assert done.stderr.startswith("the node cannot run: ")
    assert "host:port" in done.stderr
    assert len(done.stderr.splitlines()) == 1


@pytest.mark.timeout(90)
@pytest.mark.parametrize("release", ["", "v1"])
@pytest.mark.parametrize("framework", ["readme", "flask", "django"])
@pytest.mark.full(keep=1)
def test_no_view_fails_while_the_leader_hands_over(framework: str, release: str) -> None:
    with tempfile.TemporaryDirectory() as folder:  # its path is short enough for a socket file
        module = "tests.e2e.examples.views_in_transfers"
        statuses = json.loads(run("-m", module, framework, folder, release, folder=Path(folder)))

    assert statuses.keys() == {"200"}, statuses
