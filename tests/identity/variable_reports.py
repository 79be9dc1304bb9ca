"""A program that reports a variable's failures to Sentry's SDK and to Django, with their defaults.

Both patch or configure their whole process, so `test_variable_reports.py` runs this file as a
program, with the variable set. It prints the reports as a JSON list.
"""

from __future__ import annotations

import json
import os
import sqlite3
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from wsgiref.util import setup_testing_defaults

import django
import sentry_sdk
from django.conf import settings
from django.core.handlers.wsgi import WSGIRequest
from django.views.debug import ExceptionReporter

import ciphermq
from ciphermq.client.environment import load_identity
from ciphermq.errors import CipherMQError

VARIABLE = "CIPHERMQ_IDENTITY_SECRET"
REPORTS: list[str] = []

urlpatterns: list[object] = []


class Collecting(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            REPORTS.append(json.dumps(event, default=str))


def request() -> WSGIRequest:
    """Return a request as `runserver` makes it, whose META has the process's whole environment."""
    environ = dict(os.environ)
    setup_testing_defaults(environ)
    return WSGIRequest(environ)


def send() -> None:
    with sqlite3.connect("shop.db") as db:
        ciphermq.Outbox(db, identity="shop").add("tea", to="shop")


def report(operation) -> None:
    try:
        operation()
    except CipherMQError:
        sentry_sdk.capture_exception()
        REPORTS.append(ExceptionReporter(request(), *sys.exc_info()).get_traceback_html())


def faults() -> Iterator[None]:
    """Cause one fault after another, and yield while each lasts."""
    value, path = os.environ[VARIABLE], load_identity("shop", None).path
    for damaged in (value[:-9], value[9:], f"{value[:-9]}{'A' * 9}"):
        os.environ[VARIABLE] = damaged
        yield
    os.environ[VARIABLE] = value
    (path / "key.pem").chmod(0o644)
    yield
    path.chmod(0o777)
    yield
    tempfile.tempdir = str(Path(path, "key.pem", "unusable"))
    yield


if __name__ == "__main__":
    settings.configure(DEBUG=True, ROOT_URLCONF=__name__, SECRET_KEY="only for this test")
    django.setup()
    sentry_sdk.init("http://key@127.0.0.1/1", transport=Collecting)
    report(lambda: ciphermq.sync.connect(sys.argv[1], identity="shop"))
    for _ in faults():
        report(send)
    sentry_sdk.flush()
    print(json.dumps(REPORTS))
