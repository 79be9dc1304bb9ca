"""Checks of `make test-systemd` that need no guest, since a mistake there shows only much later."""

from __future__ import annotations

import sqlite3
import subprocess
from contextlib import closing

import pytest

from manual.systemd_guest.__main__ import HERE, STEPS, Guest, the_image_is_built

HELPERS = (HERE / "helpers.sh").read_text()


class RecordingGuest(Guest):
    def __init__(self):
        self.lines = []

    def control(self, verb, *words):
        assert f"guest_{verb}()" in (HERE / "guest").read_text()

    def run(self, *lines):
        self.lines += lines


@pytest.mark.parametrize("step", [step for step in STEPS if step is not the_image_is_built])
def test_a_step_finds_its_section_of_the_guide_and_makes_a_valid_script(step):
    guest = RecordingGuest()
    step(guest)
    assert guest.lines
    subprocess.run(["bash", "-n"], input="\n".join([HELPERS, *guest.lines]), text=True, check=True)


@pytest.mark.parametrize(
    ("orders", "invoices", "is_right"),
    [
        ([1, 2], [2, 1], True),
        ([], [], False),
        ([1, 2], [1], False),
        ([1, 2], [1, 1], False),
        ([1, 2], [1, 2, 2], False),
        ([1], [1, 2], False),
    ],
)
def test_the_check_of_the_invoices_notices_losses_and_duplicates(orders, invoices, is_right):
    statement = HELPERS.partition("each_order_has_one_invoice()")[2].split("'")[1]
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript("CREATE TABLE orders (id); CREATE TABLE invoices (id, order_id)")
        db.executemany("INSERT INTO orders VALUES (?)", zip(orders))
        db.executemany("INSERT INTO invoices VALUES (?, ?)", enumerate(invoices))
        assert (db.execute(statement).fetchall() == [(1,)]) == is_right
