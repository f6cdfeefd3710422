"""docs/operating.md: the page, mounted in an application that decides who is an operator."""
import socket
import tempfile

from flask import Flask
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from raft.client import RaftClient
from raft.contrib.web import make_page
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.shared import Shared, SharedMachine, step

folder = tempfile.mkdtemp()
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"

with (
    open_node(f"{folder}/n1", SharedMachine(), "n1", {"n1": address}) as node,
    Endpoint(node, f"unix://{folder}/raft.sock"),
    RaftClient(f"unix://{folder}/raft.sock") as cluster,
):
    node.wait_for_leader(60)
    shared = Shared(cluster, timeout=60)

    def charge(order):
        return f"payment for {order}"

    @shared.durable
    def sell_tea(order):
        return step(charge, order)

    run = sell_tea.using(id="order 17").start(17)
    with shared.work():
        run.result(60)

    app = Flask(__name__)
    page = make_page(cluster, is_operator=lambda request: request.headers.get("X-User") == "admin")
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/cluster": page})

    def get(path, user="admin"):
        return app.test_client().get(f"/cluster{path}", headers={"X-User": user}, follow_redirects=True)

    with shared.lock("nightly-report"):
        for path, text in {
            "/": "sell_tea",
            "/runs": "order 17",
            "/runs?find=order+17": str(run.number),
            f"/runs/{run.number}": "payment for 17",
            "/locks": "nightly-report",
        }.items():
            assert text in get(path).text, path
            assert text not in get(path, "visitor").text, path
    assert get("/livez", "visitor").status_code == get("/readyz", "visitor").status_code == 200
