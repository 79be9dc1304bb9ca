"""Names each private or undocumented name that we use of Django, Flask-SQLAlchemy, Kombu, Celery
and `threading`, so that a release which renames one fails here.

Most uses would fail silently: they read with a default, set an attribute, or override a method.
`make test-versions` runs this file on the other supported Python too.
"""

from __future__ import annotations

import inspect
import pkgutil
import re
import subprocess
import sys
import threading

import pytest

from support.waiting import TIMEOUT

DJANGO = """
import threading
import django
from django.conf import settings
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database})
django.setup()
from django.db import connection, connections, transaction
from django.test import TestCase
from django.test.client import ClientHandler, aclosing_iterator_wrapper, closing_iterator_wrapper
from django.test.runner import ParallelTestSuite

own = connections["default"]
assert vars(connection)["_alias"] == vars(own)["alias"] == "default"
assert vars(own)["_thread_ident"] == threading.get_ident()
assert own.closed_in_transaction is False and own.commit_on_exit is True
assert ParallelTestSuite.process_setup_args == () and ParallelTestSuite.process_setup
assert own.creation.clone_test_db and own.creation.destroy_test_db and own.ops.sql_flush
assert "__call__" in vars(ClientHandler) and TestCase.captureOnCommitCallbacks

TestCase.setUpClass()
with transaction.atomic():
    transaction.on_commit(print)
    assert [block._from_testcase for block in own.atomic_blocks] == [True, False]
    assert own.in_atomic_block is True and own.needs_rollback is False
    assert own.run_on_commit == [(set(own.savepoint_ids), print, False)]
TestCase.tearDownClass()
"""


@pytest.mark.long
def test_djangos_names() -> None:
    """Django's settings can be configured only once, so this runs in a process of its own."""
    subprocess.run([sys.executable, "-W", "error", "-c", DJANGO], check=True, timeout=TIMEOUT)


def test_flask_sqlalchemys_names() -> None:
    import flask
    from flask_sqlalchemy import SQLAlchemy

    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = SQLAlchemy(app)
    with app.app_context():
        assert dict(db._app_engines) == {app: {None: db.engine}}
        assert flask.current_app._get_current_object() is app


def test_kombus_attributes() -> None:
    from kombu.asynchronous import Hub

    import kombu

    with kombu.Connection("memory://") as connection:
        channel = connection.channel()
        assert channel._consumers == set()
        assert channel.channel_id not in connection.transport._avail_channels
        assert channel.qos._delivered == {}
        assert callable(channel.qos._on_collect.cancel)
    hub = Hub()
    assert not hub._ready
    hub.call_soon(print)
    assert hub._ready
    hub._ready.clear()
    hub.close()


@pytest.mark.parametrize(
    ("caller", "hook"),
    [
        ("kombu.connection:Connection.collect", "_collect"),
        ("kombu.transport.virtual:Channel.queue_purge", "_purge"),
        ("kombu.transport.virtual:Channel.queue_declare", "_size"),
    ],
)
def test_kombu_calls_the_methods_that_our_transport_defines(caller: str, hook: str) -> None:
    assert re.search(rf"\.{hook}\b", inspect.getsource(pkgutil.resolve_name(caller)))


def test_celerys_names() -> None:
    from celery import Celery, _state

    with Celery(set_as_current=False, backend="rpc://") as app:
        assert app in _state._get_active_apps()
        assert isinstance(vars(app)["_local"], threading.local)
        app.conf.result_backend_thread_safe = True
        assert app.backend is vars(app)["_backend_cache"]


def test_threadings_hook_runs_before_the_wait_for_threads() -> None:
    program = (
        "import threading; exiting = threading.Event(); threading._register_atexit(exiting.set); "
        "threading.Thread(target=exiting.wait).start()"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)
