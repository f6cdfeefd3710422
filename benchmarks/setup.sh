#!/bin/sh
# Install the peers of the benchmarks `web` and `tasks` into one folder, for --peers.
#
#     PYTHON=.venv/bin/python sh benchmarks/setup.sh DIR [web|tasks]
#
# Without the second argument, it installs the peers of both. Needs micromamba for the servers. Set
# PYTHON to the interpreter that runs the benchmark, so that all systems use the same Python. If you
# are root, Postgres runs as `nobody`, who must be able to reach DIR.
set -euf

usage() {
    echo "usage: $0 DIR [web|tasks]" >&2
    exit 2
}
[ $# -eq 1 ] || [ $# -eq 2 ] || usage
benchmarks=${2:-web tasks}

# Each server is PROGRAM:PACKAGE.
servers="postgres:postgresql redis-server:redis-server"
packages="hiredis"
for benchmark in $benchmarks; do
    case $benchmark in
    web)
        servers="$servers etcd:etcd"
        # etcd-sdk-python is the maintained fork of python-etcd3. The original needs an old
        # protobuf, which has no compiled part on a current Python, and would make etcd look slow.
        packages="$packages etcd-sdk-python protobuf psycopg[binary] redis"
        ;;
    tasks)
        packages="$packages celery[redis] dbos psycopg[binary]"
        ;;
    *) usage ;;
    esac
done

mkdir -p "$1"
peers=$(cd "$1" && pwd)

missing=
for server in $servers; do
    [ -x "$peers/servers/bin/${server%:*}" ] || missing="$missing ${server#*:}"
done
if [ -n "$missing" ]; then
    command -v micromamba >/dev/null || { echo "$0: install micromamba first" >&2; exit 1; }
    [ -d "$peers/servers/conda-meta" ] && action=install || action=create
    micromamba $action --yes --quiet --prefix "$peers/servers" \
        --override-channels --channel conda-forge $missing
    chmod -R a+rX "$peers/servers"
fi

[ -x "$peers/venv/bin/python" ] || "${PYTHON:-python3}" -m venv "$peers/venv"
"$peers/venv/bin/python" -m pip install --quiet --disable-pip-version-check $packages

for benchmark in $benchmarks; do
    echo "Now run: make bench NAME=$benchmark ARGS=\"--peers $peers\""
done
