"""Test examples/containers and the systemd unit of docs/install.md without a container engine.

Nodes are started with the commands and environment variables from those files. Only addresses and
paths are replaced with local ones. `make faults NAME=guest` runs the same files under systemd and
Docker.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from examples.ports import free_address
from raft import RaftClient
from raft.testing.cluster import wait_for
from tests.e2e.processes.manual_hosts import ENVIRONMENT, Section
from tests.e2e.processes.probes import probe
from tests.support.hosts import ROOT, WAIT_TIMEOUT

FOLDER = ROOT / "examples/containers"
IMAGE = (FOLDER / "Containerfile").read_text()
COMPOSE = yaml.safe_load((FOLDER / "compose.yaml").read_text())
OBJECTS = list(yaml.safe_load_all((FOLDER / "kubernetes.yaml").read_text()))
POD = OBJECTS[-1]["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
UNIT = Section("install.md", "Run the node as a service").example("deploy/shop-raft.service")


def of_image(word: str) -> list[str]:
    return re.findall(rf"^{word} (.*)$", IMAGE, re.MULTILINE)


def assigned(lines: list[str]) -> dict[str, str]:
    return dict(each.split("=", 1) for each in shlex.split(" ".join(lines)))


def compose() -> list[dict[str, str]]:
    services = [COMPOSE["services"][name] for name in ("n1", "n2", "n3")]
    return [assigned(of_image("ENV")) | each["environment"] for each in services]


def kubernetes() -> list[dict[str, str]]:
    given = assigned(of_image("ENV")) | {e["name"]: e.get("value") for e in CONTAINER["env"]}
    name, count = OBJECTS[-1]["metadata"]["name"], OBJECTS[-1]["spec"]["replicas"]
    return [given | {"HOST": f"{name}-{number}"} for number in range(count)]


def systemd() -> list[dict[str, str]]:
    assert re.search(r"^ExecStart=\S+/raft serve$", UNIT, re.MULTILINE)
    assert "\nEnvironmentFile=/etc/shop/raft.env\n" in UNIT
    assert "\nEnvironment=" not in UNIT, "a recovery in the shell would lack that variable"
    page = (ROOT / "docs/install.md").read_text()
    given = assigned(re.findall(r"^ {3}([A-Z_]+=.*)$", page, re.MULTILINE))
    return [given | {"HOST": name, "RAFT_HEALTH": "added"} for name in ("n1", "n2", "n3")]


@pytest.mark.timeout(120)
@pytest.mark.parametrize("deployment", [compose, kubernetes, systemd])
def test_three_nodes_become_ready_and_serve_an_application(deployment, tmp_path, monkeypatch):
    (secret := tmp_path / "secret").write_text("s" * 32)
    nodes = deployment()
    members = {each.partition("=")[0]: free_address() for each in nodes[0]["MEMBERS"].split(",")}
    with ExitStack() as running:
        for node in nodes:
            (folder := tmp_path / node["HOST"]).mkdir()
            here = {
                "MEMBERS": ",".join(map("=".join, members.items())),
                "RAFT_APP": node["RAFT_APP"].replace("shop:Shop", "board:Board"),
                "PYTHONPATH": f"{ROOT}:{ROOT / 'examples'}",
                "PYTHONTZPATH": "",
                "SECRET_FILE": str(secret),
                "FOLDER": str(folder),
                "RAFT_SOCKET": f"unix://{folder}/s",
                "RAFT_LISTEN": members[node["HOST"]],
                "RAFT_HEALTH": free_address(),
                "RAFT_CLIENTS": free_address(),
            }
            assert node.keys() - here.keys() == {"HOST"}, "a variable that nobody reads"
            node |= {name: here[name] for name in node.keys() & here.keys()}
            command = [sys.executable, "-m", *json.loads(*of_image("CMD"))]
            environment = os.environ | {
                "PYTHONPATH": here["PYTHONPATH"],
                "RAFT_SOCKET": f"unix://{folder}/s",
            }
            process = subprocess.Popen(command, cwd=folder, env=environment | node)
            running.enter_context(process)
            running.callback(process.kill)
        wait_for(
            lambda: all(probe(n["RAFT_HEALTH"], "/readyz") == 200 for n in nodes), WAIT_TIMEOUT
        )

        monkeypatch.setenv("SECRET_FILE", str(secret))
        for count, node in enumerate(nodes, 1):
            address = node.get("RAFT_SOCKET") or f"tcp://{node['RAFT_CLIENTS']}"
            with RaftClient(address) as client:
                assert client.call(b'{"count": 1}', WAIT_TIMEOUT) == count


def test_a_shell_reads_all_members_of_the_variables_file_even_with_spaces():
    variables = Section("install.md", "Install").code("RAFT_APP=").replace(",", ", ")

    members = subprocess.check_output(["sh", "-ec", variables + 'echo "$MEMBERS"'], text=True)

    assert members == "n1=10.0.0.1:7000, n2=10.0.0.2:7000, n3=10.0.0.3:7000\n"
    assert all(re.fullmatch(r"\w+='[^']*'", line) for line in variables.splitlines())


def test_the_image_has_only_the_commit_of_the_application_that_names_it(tmp_path):
    build = "\n".join(re.findall(r"^#   (.*)$", IMAGE, re.MULTILINE))
    script = f"""
        docker() {{ echo "$@"; tar -xOf -; }}
        git init --quiet && echo committed > shop.py && git add shop.py
        git -c user.name=t -c user.email=t commit --quiet --message first
        git rev-parse --short=12 HEAD
        echo edited > shop.py && echo untracked > secret
        {build}
    """

    output = subprocess.check_output(
        ["sh", "-ec", script], cwd=tmp_path, env=ENVIRONMENT, text=True
    )

    commit, arguments, *context = output.splitlines()
    assert context == ["committed"]
    assert f" --tag shop:{commit} " in arguments
    assert of_image("COPY") == ["vendor /vendor", ". /app"]
    for service in COMPOSE["services"].values():
        assert f" --tag {service['image']} " in arguments
        assert "build" not in service


def test_the_secrets_lie_outside_the_checkout():
    assert systemd()[0]["SECRET_FILE"].startswith("/etc/")
    assert COMPOSE["secrets"]["raft"]["file"].startswith("${HOME}/")
    assert COMPOSE["services"]["page"]["env_file"].startswith("${HOME}/")


def test_the_module_of_the_workers_unit_can_lie_beside_that_of_the_state_machine():
    """`shop.app` cannot be imported where `shop.py` is."""
    manual = Section("functions.md", "Run a worker as a service")
    manual.says("need a worker")
    file, unit = manual.code("tasks"), manual.example("deploy/shop-work.service")

    assert f"/raft work {file.removesuffix('.py')}:shared\n" in unit


def test_systemd_signals_only_the_main_process_of_a_worker():
    """The default, control-group, would end the child processes of the running steps."""
    unit = (ROOT / "examples/deploy/shop-work.service").read_text()

    assert "\nKillMode=mixed\n" in unit


def test_the_ports_and_paths_of_the_manifests_are_those_of_the_nodes():
    node = kubernetes()[0]
    peers, clients, _, _ = OBJECTS
    ports = {each["name"]: f"[::]:{each['containerPort']}" for each in CONTAINER["ports"]}
    mounts = {each["name"]: Path(each["mountPath"]) for each in CONTAINER["volumeMounts"]}

    assert list(ports.values()) == [node[f"RAFT_{n}"] for n in ("LISTEN", "CLIENTS", "HEALTH")]
    for service in (peers, clients):
        (port,) = service["spec"]["ports"]
        assert ports[port["name"]] == f"[::]:{port['port']}"
    assert f"raft-0=raft-0.{peers['metadata']['name']}:7000," in node["MEMBERS"]
    assert CONTAINER["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": "health"}
    assert CONTAINER["livenessProbe"]["httpGet"] == {"path": "/livez", "port": "health"}
    assert [str(mounts["data"])] == of_image("WORKDIR") == of_image("VOLUME")
    for each in (node, *compose()):
        assert Path(each["FOLDER"]).is_relative_to(mounts["data"])
    assert mounts["secret"] == Path(node["SECRET_FILE"]).parent
    assert [str(POD["securityContext"]["runAsUser"])] == of_image("USER")


def test_compose_keeps_the_data_of_each_node():
    for name in ("n1", "n2", "n3"):
        assert COMPOSE["services"][name]["volumes"] == [f"{name}:{of_image('WORKDIR')[0]}"]
