"""The shop's views. Workers write through their host's node, and read its database directly."""

import json
from typing import Any

from flask import Flask, abort, jsonify, request
from flask.typing import ResponseReturnValue
from werkzeug.exceptions import HTTPException

from examples.shop.database import OrderRefusedError
from raft.client import RaftClient
from raft.contrib.flask import handle_errors
from raftsqlite import reading

TIMEOUT = 10.0  # seconds that a request waits for the cluster
MAX_NUMBER = 1_000_000  # the largest quantity or price, so that sums fit into SQLite's integers
MAX_NAME_LENGTH = 100
REPORTS = {
    "stock": "select name, cents, stock from products order by name",
    "sales": """
        select product, sum(quantity) as sold, sum(quantity * cents) as cents
        from order_lines group by product order by 3 desc, product""",
    "orders": """
        select id, customer, placed_at,
            (select sum(quantity * cents) from order_lines where order_id = id) as cents
        from orders order by id desc limit 100""",
}
USAGE = """\
curl {url}deliveries --json '{{"product": "tea", "quantity": 10, "cents": 450}}'
curl {url}orders --json '{{"customer": "Ada", "items": {{"tea": 2}}}}' -H 'Idempotency-Key: 1'
curl {url}reports/stock
curl {url}reports/sales
curl {url}reports/orders
"""

app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 64 * 1024
handle_errors(app)
cluster = RaftClient()


@app.get("/")
def show_usage() -> ResponseReturnValue:
    """List requests to try."""
    return USAGE.format(url=request.host_url), {"Content-Type": "text/plain"}


@app.post("/deliveries")
def deliver() -> ResponseReturnValue:
    """Add a product to the stock."""
    product = check_name("product", get_field("product"))
    quantity = check_number("quantity", get_field("quantity"))
    return execute("add_stock", product, quantity, check_number("cents", get_field("cents")))


@app.post("/orders")
def order() -> ResponseReturnValue:
    """Place an order, if all its items are in stock."""
    customer, items = check_name("customer", get_field("customer")), get_field("items")
    if not isinstance(items, dict) or not items:
        abort(400, 'items must map products to quantities, as in {"tea": 2}')
    for product, quantity in items.items():
        check_name("a product", product)
        check_number("a quantity", quantity)
    return execute("place_order", customer, items)


@app.get("/reports/<name>")
def report(name: str) -> ResponseReturnValue:
    """Run a query on this host's database. It sees every write that any host has acknowledged."""
    if name not in REPORTS:
        abort(404, f"the reports are: {', '.join(REPORTS)}")
    cluster.read_barrier(TIMEOUT).result(TIMEOUT)
    with reading(cluster.stats()["folder"]) as db:
        return jsonify(list(db.query(REPORTS[name])))


@app.errorhandler(OrderRefusedError)
def refuse_order(error: OrderRefusedError) -> ResponseReturnValue:
    """Turn the state machine's exception into a response."""
    return jsonify(error=str(error)), 409


@app.errorhandler(HTTPException)
def refuse_request(error: HTTPException) -> ResponseReturnValue:
    """Describe an invalid request in JSON instead of HTML."""
    return jsonify(error=error.description), error.code or 500


def execute(*command: object) -> ResponseReturnValue:
    """Replicate a command. A request that repeats an Idempotency-Key gets the first response."""
    key = request.headers.get("Idempotency-Key")
    if key is not None:
        check_name("Idempotency-Key", key)
    data = json.dumps(command, sort_keys=True).encode()  # a retry must have the same bytes
    return jsonify(cluster.call(data, TIMEOUT, operation_id=key)), 201


def get_field(name: str) -> Any:
    """Return a field of the request's JSON object, or None if it is missing."""
    body = request.get_json()
    return body.get(name) if isinstance(body, dict) else None


def check_name(what: str, value: object) -> str:
    """Return `value`, or respond with 400 if it is not a short text."""
    if not (isinstance(value, str) and value.isprintable() and 0 < len(value) <= MAX_NAME_LENGTH):
        abort(400, f"{what} must be a text of 1 to {MAX_NAME_LENGTH} printable characters")
    return value


def check_number(what: str, value: object) -> int:
    """Return `value`, or respond with 400 if it is not a positive integer."""
    if type(value) is not int or not 0 < value <= MAX_NUMBER:
        abort(400, f"{what} must be an integer from 1 to {MAX_NUMBER}")
    return value
