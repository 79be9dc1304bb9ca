"""The guide "Change a message's type" holds, and payloads cross a real broker unchanged."""

import enum
import re
import shlex
import subprocess
import sys
from dataclasses import asdict, make_dataclass
from types import ModuleType, SimpleNamespace
from typing import Literal

import pytest

from ciphermq import Service
from ciphermq.service.typed.decoding import decoder_for
from ciphermq.service.typed.encoding import encode
from support.user.pages import commands, programs, section
from support.waiting import until

pytestmark = pytest.mark.extended

PAGE = "services/payloads"
SAFE_CHANGES = re.findall(r"(?m)^\| (.*) \|$", section(PAGE, "Which changes are safe"))[2:]


def service_for(annotation, handled):
    def handle(payload, db):
        handled.append(payload)

    handle.__annotations__["payload"] = annotation
    service = Service("billing", database="unused.db")
    service.handler(senders="shop")(handle)
    return service


def send(shop, *values):
    with shop.transaction() as db:
        return [shop.send(db, each, to="billing") for each in values]


@pytest.mark.long
def test_a_deploy_in_the_wrong_order_is_repaired_by_a_redrive(
    file, broker, shop, caplog, monkeypatch
):
    monkeypatch.setitem(sys.modules, "guide", guide := ModuleType("guide"))
    old_code, new_code = programs(PAGE, heading="Change a message's type")
    exec(old_code, vars(guide))
    old_placed, handled = guide.Placed, []
    broker.run(old := service_for(guide.Event, handled), database=file)
    exec(new_code, vars(guide))

    ids = send(shop, guide.Cancelled(1), guide.Placed(2, "NOK"))
    until(lambda: [shop.state(each).status for each in ids] == ["rejected", "done"])
    broker.wait_until_idle(allow_errors=True)
    assert handled == [old_placed(2)]

    assert re.search("expected=.*", section(PAGE, "Invalid payloads"))[0] in caplog.text
    assert "cancelled" not in caplog.text

    old.stop()
    until(lambda: old._runner is None)
    broker.run(service_for(guide.Event, handled), database=file)
    send(shop, old_placed(3))
    broker.wait_until_idle()
    for command in commands(PAGE, "Invalid payloads"):
        words = [sys.executable, "-m", *shlex.split(command)]
        subprocess.run(words, env=broker.environment("admin"), check=True)
    broker.wait_until_idle()
    assert handled[1:] == [guide.Placed(3, "EUR"), guide.Cancelled(1)]


def record(*fields, name="Placed"):
    return make_dataclass(name, fields)


def tagged(tag):
    return record(("id", int), ("kind", Literal[tag], tag), name=tag)


def changes():
    """For each row of the guide's table: the old type and a value, and the new ones."""
    plain, text, a, b = record(("id", int)), record(("id", str)), tagged("a"), tagged("b")
    optional, required = record(("id", int), ("n", int, 0)), record(("id", int), ("n", int))
    one, two = record(("id", Literal[1])), record(("id", Literal[1, 2]))
    nullable, renamed = record(("id", int | None)), record(("id", int), name="Ordered")
    other, other_optional = record(("key", int)), record(("id", int), ("m", int, 0))
    return {
        "add a field with a default": (plain, plain(1), optional, optional(1, 5)),
        "add a class to a union": (a, a(1), a | b, b(1)),
        "add a value to an enum or a `Literal`": (one, one(1), two, two(2)),
        "allow `None` in a field": (plain, plain(1), nullable, nullable(None)),
        "rename a class": (plain, plain(1), renamed, renamed(1)),
        "remove a field with a default": (optional, optional(1, 5), plain, plain(1)),
        "remove a required field": (required, required(1, 5), plain, plain(1)),
        "add a required field": (plain, plain(1), required, required(1, 5)),
        "rename a required field": (plain, plain(1), other, other(1)),
        "rename a field with a default": (
            optional,
            optional(1, 5),
            other_optional,
            other_optional(1, 5),
        ),
        "change a field from `int` to `str`": (plain, plain(1), text, text("1")),
        "remove a class from a union": (a | b, b(1), a, a(1)),
    }


@pytest.mark.parametrize("row", SAFE_CHANGES, ids=lambda it: it[:30])
def test_each_change_has_the_effect_that_the_guide_says(row):
    change, at_new, at_old, _ = row.split(" | ")
    old_type, old_value, new_type, new_value = changes()[change]
    for said, annotation, value in ((at_new, new_type, old_value), (at_old, old_type, new_value)):
        decode, message = decoder_for(annotation), SimpleNamespace(payload=encode(value)[0])
        if said == "rejects it":
            with pytest.raises(ValueError, match="the payload is no"):
                decode(message)
            continue
        sent, got = asdict(value), asdict(decode(message))
        assert all(got[name] == sent.get(name, 0) for name in got)
        assert bool(sent.keys() - got.keys()) == ("drops" in said or "**" in said)


class Command(str, enum.Enum):  # noqa: UP042 - its `str()` is not its value
    CLOSE = "close"


@pytest.mark.parametrize(
    ("annotation", "values"),
    [
        (str | None, ["null", None, '"a"']),
        (Command | int, [Command.CLOSE, 1]),
        (bytes | None, [b"null", None]),
    ],
    ids=str,
)
def test_text_and_json_stay_apart_on_their_way(annotation, values, file, broker, shop):
    broker.run(service_for(annotation, handled := []), database=file)
    send(shop, *values)
    broker.wait_until_idle()
    assert [(type(each), each) for each in handled] == [(type(each), each) for each in values]
