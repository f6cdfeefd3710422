"""The `manage.py raft` command, which runs the `raft` CLI against `settings.RAFT_SOCKET`."""

import importlib
import os
import re
import sys
from typing import Any

import django
from django.apps import apps
from django.core.management.base import BaseCommand, CommandError
from django.utils.module_loading import module_has_submodule

from raft.cli.main import main
from raft.contrib.django.environment import warn_of_ignored_settings

_DJANGO_OPTION = re.compile(
    r"--(settings|pythonpath)=(?!-).*|(-v=?|--verbosity=)[0-3]"
    r"|--(traceback|no-color|force-color|skip-checks)"
)


def _drop_django_options(words: list[str]) -> list[str]:
    """Return the arguments for `raft`. Django has already applied --settings and --pythonpath.

    Adding these options to the parser would make abbreviations such as `--s` ambiguous.
    """
    kept: list[str] = []
    names: list[str] = []  # the subcommand and its arguments; the third of `lock` begins a command
    while words and words[0] != "--" and not (names[:1] == ["lock"] and names[2:]):
        if _DJANGO_OPTION.fullmatch(words[0]):
            del words[0]
        elif _DJANGO_OPTION.fullmatch("=".join(words[:2])):
            del words[:2]
        else:
            # In `lock`, only --json and --quiet take no value.
            is_value = kept and re.fullmatch(r"--[^jq][^=]*", kept[-1])
            names += [] if is_value or words[0].startswith("-") else words[:1]
            kept.append(words.pop(0))
    return kept + words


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
        """Pass all arguments but Django's own to the `raft` CLI, including `--help`."""
        arguments = _drop_django_options(argv[2:])
        if "--no-color" in argv and "watch" in arguments and "lock" not in arguments:
            os.environ["NO_COLOR"] = "1"  # no other command has colors
        if apps.ready and "serve" in arguments and "lock" not in arguments:
            warn_of_ignored_settings()
        shows = argv.count("--traceback") > arguments.count("--traceback")
        sys.exit(main(arguments, prepare_worker=_register_durable_functions, show_traceback=shows))

    def handle(self, *_: Any, **__: Any) -> None:
        """Raise `CommandError`: `call_command` is not supported, and code should use `client()`."""
        raise CommandError("call_command() is not supported: use raft.contrib.django.client()")
