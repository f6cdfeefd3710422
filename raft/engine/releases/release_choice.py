"""Chooses the name of a node's release: the user's own, or else the one derived from the code.

A derived name in `Config.release` or RAFT_RELEASE never names this code. It permits this code to
apply the commands that a crash has left to that release.
"""

import os
from collections.abc import Mapping
from contextvars import ContextVar
from typing import NamedTuple

from raft.config import Config, validate_config
from raft.engine.releases.code_name import CodeName, is_derived_name, name_code
from raft.errors import InvalidConfigError
from raft.interfaces import FSM, fsm_layers
from raft.persistent import PersistentFSM
from raft.util.variables import read_variable

# Set while a test's node is built. Its data ends with the test, and a release's snapshots would
# be taken in the background, under the test's patches.
IS_DISPOSABLE = ContextVar("is_disposable", default=False)


class ReleaseChoice(NamedTuple):
    """The release that a node runs."""

    name: str = ""
    code: CodeName | None = None  # None unless the name was derived
    replayed: str = ""  # another release, whose last commands the user lets this code apply


def choose_release(config: Config, fsm: FSM) -> ReleaseChoice:
    """Return the release of `fsm`. Raises `InvalidConfigError` for a bad RAFT_RELEASE."""
    if IS_DISPOSABLE.get():
        return ReleaseChoice()
    names = [name for name in (config.release, read_release(os.environ)) if name]
    replayed = next(filter(is_derived_name, reversed(names)), "")
    given = next((name for name in names if not is_derived_name(name)), "")
    if given and not _is_plain_sql(fsm):
        return ReleaseChoice(given, None, replayed)
    code = name_code(fsm)
    return ReleaseChoice(code.name, code, replayed or given)


def read_release(environment: Mapping[str, str]) -> str:
    """Return the validated value of RAFT_RELEASE."""
    name = read_variable(environment, "RAFT_RELEASE")
    try:
        validate_config(Config("any", release=name))
    except InvalidConfigError as error:
        raise InvalidConfigError(f"RAFT_RELEASE: {error}") from None
    return name


def _is_plain_sql(fsm: FSM) -> bool:
    """Return True if only SQLite applies the commands, so that the user has no code to name."""
    layers = list(fsm_layers(fsm))
    sql = layers[-1]._sql_control if isinstance(layers[-1], PersistentFSM) else None
    packages = {type(each).__module__.partition(".")[0] for each in layers}
    return sql is not None and sql.is_plain and packages <= {"raft", "raftsqlite"}
