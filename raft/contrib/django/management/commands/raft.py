"""`manage.py raft status` and the like: the command `raft`, for the node of `settings`."""

from __future__ import annotations

import importlib
import sys
from typing import Any

import django
from django.apps import apps
from django.core.management.base import BaseCommand, CommandError
from django.utils.module_loading import module_has_submodule

from raft.cli.main import main


def _find_functions() -> None:
    """Import `tasks` of all applications, and make the back ends of Django's own tasks."""
    for application in apps.get_app_configs():
        if application.label != "raft" and module_has_submodule(application.module, "tasks"):
            importlib.import_module(f"{application.name}.tasks")
    if django.VERSION >= (6,):
        from django.tasks import task_backends

        task_backends.all()


class Command(BaseCommand):
    """Passes everything on to `raft`."""

    help = "Run the node of this application, look at it, and change the members."
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Leave all arguments to `raft`, `--help` included."""
        if argv[2:3] == ["work"]:
            _find_functions()
        sys.exit(main(argv[2:]))

    def handle(self, *_: Any, **__: Any) -> None:
        """Refuse `call_command`: programs use the client."""
        raise CommandError("use raft.contrib.django.client() in programs")
