"""Generate the manual's tables of commands, variables, settings and metrics: `make tables`.

A table stands between the lines `<!-- NAME: make tables -->` and `<!-- end -->` of its page. The
commands come from the argument parser, the settings from the docstring of `Config`, and the metrics
from `METRICS`. The code has no descriptions of its variables, so they are here, and the sources
decide which variables need one.
"""

import argparse
import inspect
import re
import shlex
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

from raft.cli.main import _COMMANDS_BY_TASK, _parser
from raft.config import _MAX_PRIORITY, MIB, Config, ReloadableConfig
from raft.contrib.web import MIN_TOKEN_LENGTH
from raft.metrics import METRICS, Kind, Unit
from raft.prometheus import prometheus_name
from raft.transport.secret import MIN_SECRET_BYTES

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs/commands.md", ROOT / "docs/metrics.md", ROOT / "docs/site/timings.md"
REGION = re.compile(r"^(<!-- (\w+): make tables -->\n).*?^(<!-- end -->)$", re.M | re.DOTALL)

# The arguments in a command's row. `raft help COMMAND` prints its rows as examples.
ARGUMENTS = {
    "serve": "shop:Shop",
    "web": "--listen 127.0.0.1:8080",
    "bootstrap": "--peers peers.json",
    "add": "n4 10.0.0.4:7000",
    "replace": "n3 n4 10.0.0.4:7000",
    "move": "n3 10.0.0.9:7000",
    "demote": "n2",
    "remove": "n2",
    "transfer": "n3",
    "config": "set-all heartbeat_timeout=2 election_timeout=2",
    "sql": '"select * from orders"',
    "abort": "1234",
    "rehearse": "shop:machine",
    "log": "4700 4720",
    "backup": "monday.raft",
    "restore": "monday.raft",
    "export": "app.db",
    "shared": "--free lock/report",
    "lock": "report -- make report",
    "work": "shop.app:shared",
    "runs": "sell --failed",
    "run": "1798254624619415 --repeat",
    "inspect": "data/n1",
    "import": "/var/lib/app/raft data/n1",
    "certificates": "issue ~/authority n4",
    "help": "majority",
}

VARIABLES = {
    "RAFT_APP": "[your state machine](#what-raft_app-can-name). An argument of"
    " `raft serve` or `raft recover` overrides it",
    "HOST": "this server's name",
    "MEMBERS": "the names and addresses of all servers, including this one",
    "FOLDER": "the absolute path of the data folder. If it is unset, existing data in"
    " `data/<HOST>` opens",
    "SECRET_FILE": f"a file with a secret of at least {MIN_SECRET_BYTES} bytes, or two files while"
    " you [change it](security.md#change-the-secret)",
    "RAFT_TLS": "instead of a secret, a folder with `server.crt`, `server.key`, `authority.crt` and"
    " optionally `revoked.crl`",
    "RAFT_LISTEN": "the address to listen on, if it differs from that in `MEMBERS`",
    "RAFT_RELEASE": "[your own name for the code](release-reference.md); not with `--reload`",
    "RAFT_CONFIG": "[fields of `Config`](#settings), separated by spaces",
    "RAFT_METRICS": "the address for [Prometheus](metrics.md#prometheus)",
    "RAFT_PRIORITY": f"from 0 (the default) to {_MAX_PRIORITY}. The healthy voter with the highest"
    " priority leads",
    "RAFT_REMOVE_DEAD_AFTER": "seconds until the leader removes a silent server; never by default",
    "RAFT_MAX_BACKUP_AGE": "seconds without a backup until `raft doctor` complains",
    "RAFT_SQL_MAX_STEPS": "[`max_steps`](sqlite-reference.md#the-budget-of-steps) of"
    " `raftsqlite:sql_machine`",
    "RAFT_SOCKET": "the node's socket file; `data/raft.sock` by default. Clients also accept"
    " `tcp://` addresses, separated by commas",
    "RAFT_HEALTH": "the address for the [probes](containers.md#probes)",
    "RAFT_CLIENTS": "the address for [remote clients](networks.md#tcp-clients). It"
    " requires `SECRET_FILE` or `RAFT_TLS`",
    "RAFT_AUTHORIZE": "with `RAFT_TLS`, the ids of the clients that a node accepts, or of the nodes"
    " that a client accepts",
    "RAFT_WEB_TOKEN": f"the login token of `raft web`, with at least {MIN_TOKEN_LENGTH} characters",
    "RAFT_LOCK_TOKEN": "the fencing token, which `raft lock` sets for its command",
    "RAFT_TEST_SOCKET": "the address of a real node that [tests](testing.md) may use",
    "RAFT_TEST_REPLAY": "1 to [replay each test](testing.md#replaying-each-test)",
    "RAFT_TEST_SCALE": "a factor that lengthens the timeouts of `raft.testing.Cluster`",
}

# The library passes these to its own child processes.
INTERNAL_VARIABLES = {"RAFT_RELOAD_PARENT", "RAFT_TEST_GUARDED_SOCKET"}
# Other programs define these.
FOREIGN_VARIABLES = re.compile(
    r"(PYTHON|PYTEST_)\w+|(WERKZEUG_)?RUN_MAIN|TERM|NO_COLOR|NOTIFY_SOCKET|MALLOC_ARENA_MAX"
    r"|DJANGO_SETTINGS_MODULE"
)
# Strings that are no variables: placeholders in `--help`, HTTP methods and the like.
NOT_VARIABLES = re.compile(
    r"NFKC|BACKUP|COMMAND|FILE|LOCK|NAME|SOCKET|STEP|VALUE|OPTIONS|POST|UTC|OPERATOR_TOKEN"
    r"|(CLOCK|F|LOCAL|RWF|SO|TCP)_[A-Z_]+|POLLRDHUP|RAFT_MEMBERS"
)
# Strings that are no metrics: files, loggers, Django's checks, and spans with their attributes.
NOT_METRICS = re.compile(
    r"raft\.(db|committed|results|app|applying|starts|serve|work|files|dead_servers|serving\..+|[EW]\d+"
    r"|send_hook|request|writes|test_node|code|call|step|function|index|try|run\..+)"
)


def sources() -> Iterator[str]:
    for package in ("raft", "raftsqlite"):
        for path in (ROOT / package).rglob("*.py"):
            yield path.read_text()


def strings_in(source: str, pattern: str) -> set[str]:
    """Return the string literals of a module that match `pattern`."""
    return set(re.findall(rf'"({pattern})"', source))


def undocumented_variables(source: str) -> set[str]:
    """Return the variables that a module may read, and that the table lacks."""
    uses_environment = re.search(r"\b(environ|getenv|read_variable)\b", source)
    names = strings_in(source, "[A-Z][A-Z_]{2,}" if uses_environment else "RAFT_[A-Z_]+")
    return {
        name
        for name in names - VARIABLES.keys() - INTERNAL_VARIABLES
        if not (FOREIGN_VARIABLES.fullmatch(name) or NOT_VARIABLES.fullmatch(name))
    }


def is_in_a_module(name: str) -> bool:
    """Return True for a name such as `raft.shared` or `raft.shared.Lock`."""
    package = ROOT / "raft" / name.split(".")[1]
    return package.is_dir() or package.with_suffix(".py").is_file()


def undocumented_metrics(source: str) -> set[str]:
    """Return the metrics that a module may emit, and that the tables lack."""
    names = strings_in(source, r"raft(?:\.\w+)+") - METRICS.keys()
    return {name for name in names if not (NOT_METRICS.fullmatch(name) or is_in_a_module(name))}


def table(header: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |\n" for cells in (header, *rows))
    return "".join([head, "|---" * len(header) + "|\n", *body])


def commands() -> str:
    parser = _parser()
    (action,) = (each for each in parser._actions if isinstance(each, argparse._SubParsersAction))
    rows = {}
    for name, command in action.choices.items():
        line = f"{name} {ARGUMENTS.get(name, '')}".rstrip()
        parser.parse_args(shlex.split(line))  # exits if the example is not valid
        rows[name] = f"`raft {line}`", command.description
    return "\n".join(
        table((task, "what it does"), [rows[name] for name in names.split()])
        for task, names in _COMMANDS_BY_TASK.items()
    )


def variables() -> str:
    return table(("variable", "meaning"), [(f"`{name}`", it) for name, it in VARIABLES.items()])


def settings() -> str:
    """Return a row for each field of `Config`, with the first sentence of its description.

    Fail if the docstring lacks the field's default.
    """
    attributes = inspect.getdoc(Config).partition("\nAttributes:\n")[2]
    described = dict(re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", attributes, re.M))
    reloadable = {field.name for field in fields(ReloadableConfig)}
    rows = []
    for field in fields(Config):
        meaning, _, stated = " ".join(described[field.name].split()).partition(" Default ")
        default = str(field.default) or '""'
        if field.name.endswith("_bytes"):
            default = f"{field.default / MIB:g} MiB"
        if field.name == "local_id":
            default = "required"
        else:
            assert stated == f"{default}.", f"the default of {field.name} is {default}: {stated}"
        meaning = meaning.partition(". ")[0].removesuffix(".")
        name = f"`{field.name}`" + (" (reloadable)" if field.name in reloadable else "")
        rows.append((name, default, meaning))
    return table(("setting", "default", "meaning"), rows)


def metrics(names: list[str]) -> str:
    """Return one table for each kind of metric among `names`."""
    kinds: dict[str, list[tuple[str, ...]]] = {}
    for name in names:
        metric = METRICS[name]
        kind, cell = metric.kind.value, f"`{name}`"
        if metric.unit is Unit.MILLISECONDS and metric.kind is Kind.SAMPLE:
            kind = "timer"
        elif metric.unit is Unit.MILLISECONDS:
            cell += " (ms)"
        if metric.labels:
            cell += " by " + ", ".join(f"`{label}`" for label in metric.labels)
        exported = prometheus_name(name) + ("_total" if metric.kind is Kind.COUNTER else "")
        kinds.setdefault(kind, []).append((cell, f"`{exported}`", metric.about))
    return "\n".join(table((kind, "Prometheus", "meaning"), rows) for kind, rows in kinds.items())


FIRST_HEALTH_METRIC = list(METRICS).index("raft.role")
TABLES = {
    "commands": commands,
    "variables": variables,
    "settings": settings,
    "health": lambda: metrics(list(METRICS)[FIRST_HEALTH_METRIC:]),
    "timings": lambda: metrics(list(METRICS)[:FIRST_HEALTH_METRIC]),
}


def regenerated(page: str) -> str:
    """Return the text of a page with current tables."""
    return REGION.sub(lambda found: f"{found[1]}\n{TABLES[found[2]]()}\n{found[3]}", page)


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(regenerated(page.read_text()))
