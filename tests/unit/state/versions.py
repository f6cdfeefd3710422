"""Builds versions of one application from their source, as deployments would."""

import itertools
import sys
import textwrap
import types

from raft.util.send_hook import before_sending
from tests.unit.state.graphs import entry

IMPORTS = """
import enum, random
from collections import Counter, deque
from collections.abc import *
from dataclasses import dataclass, field, replace
from datetime import date, datetime
from decimal import Decimal
from typing import Any, ClassVar, Literal, NewType, Optional, TypedDict
from raft.state import StateMachine, command, migration, query
"""
_numbers = itertools.count()


def load(source, path=None):
    """Return a new module with this code. With a `path`, also save the code there."""
    module = types.ModuleType(f"version_{next(_numbers)}")
    source = IMPORTS + textwrap.dedent(source)
    if path is not None:
        path.write_text(source)
        module.__file__ = str(path)
    sys.modules[module.__name__] = module
    exec(source, vars(module))
    return module


class Node:
    """Lets a caller of any version `connect` to a machine."""

    def __init__(self, machine):
        self.machine = machine

    def call(self, data, **_):
        return self.machine.apply(entry(data))

    def query(self, data, **_):
        return self.machine.query(data)


class Host(Node):
    """A node with a release name. If it stands by, `machine` is that of the leader."""

    def __init__(self, machine, state="active"):
        super().__init__(machine)
        self.state, self.log, self.questions = state, [], []
        self.inherited = None  # answers the queries while sealed, in a switch that will fail

    def stats(self):
        return {"release_state": self.state} if self.state else {}

    def call(self, data, timeout=None, **options):
        data, _ = before_sending(self, data, timeout, **options)
        self.log.append(data)
        return super().call(data)

    def query(self, data, timeout=None, **options):
        data, _ = before_sending(self, data, timeout, **options)
        self.questions.append(data)
        return (self.inherited if self.state == "sealed" else self.machine).query(data)
