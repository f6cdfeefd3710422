#!/bin/sh
# Install the peers of `make bench-tasks` into one folder, for its option --peers.
#
#     PYTHON=.venv/bin/python sh benchmarks/tasks/setup.sh DIR
#
# Needs micromamba for the servers. Set PYTHON to the interpreter that runs the benchmark, so that
# all systems use the same Python. If you are root, Postgres runs as `nobody`, who must be able to
# reach DIR.
set -eu

if [ $# -ne 1 ]; then
    echo "usage: $0 DIR" >&2
    exit 2
fi
mkdir -p "$1"
peers=$(cd "$1" && pwd)

if [ ! -x "$peers/servers/bin/temporal" ]; then
    command -v micromamba >/dev/null || { echo "$0: install micromamba first" >&2; exit 1; }
    micromamba create --yes --quiet --prefix "$peers/servers" \
        --override-channels --channel conda-forge postgresql redis-server temporalio-cli
    chmod -R a+rX "$peers/servers"
fi

[ -x "$peers/venv/bin/python" ] || "${PYTHON:-python3}" -m venv "$peers/venv"
"$peers/venv/bin/python" -m pip install --quiet --disable-pip-version-check \
    'celery[redis]' hiredis dbos procrastinate 'psycopg[binary,pool]' temporalio

echo "Now run: make bench-tasks ARGS=\"--peers $peers\""
