"""Test that `raft serve` tells a tracing agent's log handler from the application's."""

import logging

import pytest

from raft.cli.serve import configure_logging


@pytest.mark.parametrize(("module", "prints"), [("opentelemetry.sdk._logs", True), ("shop", False)])
def test_only_a_handler_of_the_application_replaces_the_default(
    monkeypatch, capsys, module, prints
):
    root = logging.RootLogger(logging.WARNING)
    root.addHandler(type("Exporter", (logging.NullHandler,), {"__module__": module})())

    with monkeypatch.context() as patch:
        patch.setattr(logging, "root", root)
        configure_logging(as_json=False)
    root.info("serving")

    assert ("INFO serving" in capsys.readouterr().err) == prints
