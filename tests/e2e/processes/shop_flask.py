"""A Flask application that uses a shared lock, flag, counter and cache. Used by `visitors.py`."""

import os

from flask import Flask, jsonify

from raft.contrib.cachelib import RaftCache
from raft.contrib.flask import handle_errors
from raft.shared import Shared

app = Flask("shop")
handle_errors(app)
shared = Shared(timeout=20.0)
report, flags = shared.lock("flask", ttl=5), shared.dict("flags").copy()
cache = RaftCache(os.environ["RAFT_SOCKET"], ignore_errors=True)


@app.post("/")
def visit():  # type: ignore[no-untyped-def]
    with report:
        count = shared.counter("flask").add()
    page = cache.get("page")
    if page is None:
        cache.set("page", "a page", 2)
    return jsonify(count=count, flag=flags.get("number"), is_cached=page is not None)
