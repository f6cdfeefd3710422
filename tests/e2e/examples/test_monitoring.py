"""Test that the example alerts and dashboard use exported metrics, and that the alerts fire."""

import json
import re
from pathlib import Path

import pytest

from raft.metrics import METRICS, Kind
from raft.prometheus import PrometheusSink
from tests.e2e.examples.prometheus import FOLDER, needs_promtool, promtool


def queries() -> list[str]:
    panels = json.loads((FOLDER / "grafana.json").read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel["targets"]]


@pytest.fixture(scope="module")
def exported() -> set[str]:
    """What a scrape has once everything has been measured."""
    sink = PrometheusSink("n1")
    emit = {
        Kind.COUNTER: sink.incr_counter,
        Kind.GAUGE: sink.set_gauge,
        Kind.SAMPLE: sink.add_sample,
    }
    for name, metric in METRICS.items():
        emit[metric.kind](name, 1.0, tuple((label, "x") for label in metric.labels))
    return {sample.name for family in sink.registry.collect() for sample in family.samples}


@pytest.mark.parametrize("name", ["alerts.yml", "alerts_test.yml", "grafana.json"])
def test_each_name_is_exported(exported: set[str], name: str) -> None:
    text = " ".join(queries()) if name == "grafana.json" else (FOLDER / name).read_text()
    found = set(re.findall(r"\braft_\w+", text))

    assert len(found) > 5
    assert found - exported == set()


def test_the_dashboard_shows_one_cluster_at_a_time() -> None:
    variables = json.loads((FOLDER / "grafana.json").read_text())["templating"]["list"]

    assert {each["name"]: each["query"] for each in variables}["job"].endswith("(raft_term, job)")
    assert set(re.findall(r"\braft_\w+(\{.*?\})?", " ".join(queries()))) == {'{job="$job"}'}


@needs_promtool
def test_the_alerts_fire_when_they_should() -> None:
    promtool("test", "rules", FOLDER / "alerts_test.yml")


@needs_promtool
def test_prometheus_takes_the_queries_of_the_dashboard(tmp_path: Path) -> None:
    rules = [{"record": f"query:{n}", "expr": query} for n, query in enumerate(queries())]
    path = tmp_path / "rules.yml"  # JSON is YAML, too
    path.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))

    promtool("check", "rules", path)
