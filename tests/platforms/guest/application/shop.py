"""The state machine that the guest deploys. Each deployment changes `PRICE`."""

import json

from raft.shared import SharedMachine

PRICE = 1


class Shop:
    """Records the price of each sale, so that a replay by other code changes the state."""

    def __init__(self):
        self.sales = []

    def apply(self, log):
        sale = {"number": len(self.sales), "order": log.data.decode(), "price": PRICE}
        self.sales.append(sale)
        return sale

    def query(self, _):
        return self.sales

    def snapshot(self):
        return json.dumps(self.sales).encode()

    def restore(self, reader):
        self.sales = json.loads(reader.read())


def machine():
    return SharedMachine(Shop())
