"""The mistakes of a first service, made with the real commands: each output has the remedy."""

from __future__ import annotations

import pytest

from service.helpers.service_processes import started

pytestmark = pytest.mark.extended

MODULE = """import ciphermq
service = ciphermq.Service("billing", database="billing.db")
@service.handler(senders=["shop"])
def bill(order: dict, db):
    pass
"""
RUN = "ciphermq run app:service"
SENDERS = '(senders=["shop"])'


@pytest.mark.parametrize(
    ("old", "new", "command", "remedy"),
    [
        ("", "", "app", "`ciphermq run app.py`"),
        ("", "", "ciphermq run app.service", "write app:service"),
        ("service", "billing", RUN, "write app:billing"),
        ('"billing"', '"invoices"', RUN, "`ciphermq identity add invoices`"),
        (SENDERS, "", RUN, f"write `@service.handler{SENDERS}`"),
        (SENDERS, "()", RUN, f"write `@service.handler{SENDERS}`"),
        (", db", "", RUN, "(payload, db)"),
        (": dict", "", RUN, "needs an annotation"),
        ("def ", "async def ", RUN, "without `async`"),
        (f"@service.handler{SENDERS}", "", RUN, "inbox, which has no handler"),
        (SENDERS, '(senders="shop", queue="orders")', RUN, "name the handler's `queue`"),
    ],
)
def test_the_output_has_the_remedy(old, new, command, remedy, tmp_path, broker):
    broker.connect_sync("shop").sender("billing").send("{}")
    with started(broker, tmp_path, MODULE.replace(old, new), command) as program:
        assert program.wait_for(remedy).count(remedy) == 1


@pytest.mark.parametrize("end", ["raise KeyError", "import sys; sys.argv.append('x')"])
def test_no_hint_to_run_follows_an_error_or_a_job(end, tmp_path, broker):
    module = MODULE + end if "raise" in end else f"{end}\n{MODULE}"
    with started(broker, tmp_path, module, "app") as program:
        program.process.wait()
        assert "ciphermq run" not in program.log
