"""The shop's tables and commands. This code runs in the node of every host."""

import json
from pathlib import Path

from raft.sessions import ExactlyOnce
from raftsqlite import Database, SQLiteFSM

KEY_LIFETIME = 86400  # seconds for which a repeated Idempotency-Key gets the first response

# Append to this list to change the schema. Never edit or remove a migration that was deployed.
MIGRATIONS = [
    """
    create table products (
        name text primary key,
        cents integer not null check (cents >= 0),
        stock integer not null check (stock >= 0)
    );
    create table orders (
        id integer primary key,
        customer text not null,
        placed_at text not null default current_timestamp
    );
    create table order_lines (
        order_id integer not null references orders,
        product text not null references products,
        quantity integer not null check (quantity > 0),
        cents integer not null,
        primary key (order_id, product)
    );
    """,
    "create index order_lines_by_product on order_lines (product)",
]


class OrderRefusedError(Exception):
    """A product is unknown or out of stock. The order has changed nothing."""


def add_stock(db: Database, product: str, quantity: int, cents: int) -> object:
    """Record a delivery, set the product's price, and return its new stock."""
    db.execute(
        "insert into products (name, cents, stock) values (?, ?, ?) on conflict (name)"
        " do update set cents = excluded.cents, stock = stock + excluded.stock",
        [product, cents, quantity],
    )
    return {"stock": db.table("products").get(product)["stock"]}


def place_order(db: Database, customer: str, items: dict[str, int]) -> object:
    """Take all items from the stock, or none. Return the order's id and its total price."""
    order_id = db.execute("insert into orders (customer) values (?)", [customer]).lastrowid
    total = 0
    for product, quantity in items.items():
        row = db.execute("select cents, stock from products where name = ?", [product]).fetchone()
        cents, stock = row or (0, 0)
        if stock < quantity:
            # The exception also rolls back the order and its earlier lines.
            raise OrderRefusedError(f"{quantity} of {product!r} ordered, but {stock} in stock")
        db.table("products").update(product, {"stock": stock - quantity})
        line = {"order_id": order_id, "product": product, "quantity": quantity, "cents": cents}
        db.table("order_lines").insert(line)
        total += quantity * cents
    return {"order": order_id, "cents": total}


def apply(db: Database, command: bytes) -> object:
    """Execute a command, which is a JSON list of its name and its arguments."""
    match json.loads(command):
        case ["add_stock", product, quantity, cents]:
            return add_stock(db, product, quantity, cents)
        case ["place_order", customer, items]:
            return place_order(db, customer, items)
    raise ValueError(f"unknown command {command!r:.100}")


def machine(folder: Path) -> ExactlyOnce:
    """Return the state machine for a node's folder. `raft serve` calls this function."""
    return ExactlyOnce(SQLiteFSM(folder, apply, migrations=MIGRATIONS), lifetime=KEY_LIFETIME)
