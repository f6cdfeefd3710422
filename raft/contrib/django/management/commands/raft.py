"""The `manage.py raft` command, which runs the `raft` CLI against `settings.RAFT_SOCKET`."""

from __future__ import annotations

import importlib
import sys
from typing import Any

import django
from django.apps import apps
from django.core.management.base import BaseCommand, CommandError
from django.utils.module_loading import module_has_submodule

from raft.cli.main import main


def _register_durable_functions() -> None:
    """Register all durable functions before a worker starts.

    Imports each installed app's `tasks` module, and instantiates Django's task back ends.
    """
    for application in apps.get_app_configs():
        if application.label != "raft" and module_has_submodule(application.module, "tasks"):
            importlib.import_module(f"{application.name}.tasks")
    if django.VERSION >= (6,):
        from django.tasks import task_backends

        task_backends.all()


class Command(BaseCommand):
    """A management command that forwards its arguments to the `raft` CLI."""

    help = (
        "Run the raft command with this project's settings: start a node or a worker, check the"
        " cluster's health, or add and remove servers. `manage.py raft --help` lists the commands."
    )
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Pass all arguments, including `--help`, to the `raft` CLI without parsing them."""
        sys.exit(main(argv[2:], prepare_worker=_register_durable_functions))

    def handle(self, *_: Any, **__: Any) -> None:
        """Raise `CommandError`: `call_command` is not supported, and code should use `client()`."""
        raise CommandError("call_command() is not supported: use raft.contrib.django.client()")
