"""`python shop.py` places an order. `ciphermq run shop:service` sends it, and takes its invoice."""

from sqlite3 import Connection

from billing import Invoice, Order

import ciphermq

service = ciphermq.Service("shop", database="shop.db")


def place_order() -> int:
    with service.transaction() as db:  # the order and its message, or neither
        db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, invoices INTEGER)")
        order = Order(db.execute("INSERT INTO orders (invoices) VALUES (0)").lastrowid)
        service.send(db, order, to="billing")
    return order.id


@service.handler(senders=["billing"])
def note_invoice(invoice: Invoice, db: Connection) -> None:
    db.execute("UPDATE orders SET invoices = invoices + 1 WHERE id = ?", [invoice.order])


if __name__ == "__main__":
    print("placed order", place_order())
