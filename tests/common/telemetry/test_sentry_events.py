"""What is left of an event for Sentry. The SDK builds the events here, but is not started."""

from __future__ import annotations

import json

import asyncpg
import httpx
import psycopg
import pytest
import urllib3
from sentry_sdk.utils import event_from_exception

from ciphermq._common.telemetry.sentry import _without_payloads

CARD = str(4111 * 10**12 + 1)
ADDRESS = f"https://bank.example/cards/{CARD}"


def edited(error: BaseException) -> str:
    """Return the text that is left of an exception, and check that no part of it has the card."""
    event, hint = event_from_exception(error)
    assert CARD in json.dumps(event, default=repr)
    event = _without_payloads(event, hint)
    assert CARD not in json.dumps(event, default=repr)
    return event["exception"]["values"][-1]["value"]


@pytest.mark.parametrize("status", [301, 404, 503])
def test_httpxs_error_keeps_its_status_and_loses_its_url(status):
    with pytest.raises(httpx.HTTPStatusError) as caught:
        httpx.Response(status, request=httpx.Request("GET", ADDRESS)).raise_for_status()
    assert str(status) in edited(caught.value)


def test_urllib3s_error_keeps_its_host_and_loses_its_url():
    error = urllib3.exceptions.MaxRetryError(urllib3.HTTPSConnectionPool("bank.example"), ADDRESS)
    assert "bank.example" in edited(error)


@pytest.mark.parametrize("url", [ADDRESS, f"'{ADDRESS}'", ADDRESS.upper(), f"s3://cards/{CARD}"])
def test_a_url_is_removed_whatever_words_come_before_it(url):
    assert edited(httpx.ConnectTimeout(f"Timeout to host {url}")) == "Timeout to host"


@pytest.mark.parametrize(
    ("statement", "left"),
    [
        (f"SELECT '{CARD}'::integer", "value"),
        (f"SELECT 'x{CARD}'::integer", "invalid input syntax for type integer"),
        (f"SELECT 1 '{CARD}'", "syntax error at or near"),
    ],
)
def test_postgresqls_errors_lose_their_values(statement, left, database):
    with psycopg.connect(database.url) as db, pytest.raises(psycopg.Error) as caught:
        db.execute(statement)
    assert edited(caught.value) == left


async def test_asyncpgs_error_loses_a_number(database):
    db = await asyncpg.connect(database.url)
    with pytest.raises(asyncpg.DataError) as caught:
        await db.execute("SELECT $1::text", int(CARD))
    await db.close()
    assert edited(caught.value) == "invalid input for query argument"


def test_a_trace_keeps_the_name_that_the_application_has_given_it():
    trace = {"type": "transaction", "transaction": "send the invoice"}
    assert _without_payloads(trace, None)["transaction"] == "send the invoice"
    assert "transaction" not in _without_payloads({"transaction": f"SELECT '{CARD}'"}, None)
