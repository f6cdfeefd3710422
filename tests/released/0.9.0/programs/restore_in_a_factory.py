"""The first `restore` uses what the code that opens the node has set up."""
import socket
import tempfile
import threading

from flask import Flask, current_app

from raft import open_node

tenant = threading.local()


class Counter:
    total = 0

    def __init__(self, read_currency):
        self.read_currency = read_currency

    def apply(self, log):
        self.total += 1
        return self.total

    def snapshot(self):
        return b"%d" % self.total

    def restore(self, reader):
        self.currency, self.total = self.read_currency(), int(reader.read())


def create_app(machine):
    app = Flask(__name__)
    app.config["CURRENCY"] = tenant.currency = "EUR"
    with app.app_context():
        app.extensions["raft"] = open_node(folder, machine, "n1", members)
    return app


folder = tempfile.mkdtemp()
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
readers = None, lambda: current_app.config["CURRENCY"], lambda: tenant.currency
for total, reader in enumerate(readers, 1):
    with create_app(machine := Counter(reader)).extensions["raft"] as node:
        assert node.call(b"x", 60) == total
        assert total == 1 or machine.currency == "EUR"
        node.snapshot().result(60)
