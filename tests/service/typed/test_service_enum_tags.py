"""Unions whose tags are members of an `Enum`, with each kind of class and in each position."""

import dataclasses
import enum
from types import SimpleNamespace
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest

from ciphermq.service.typed.decoding import decoder_for
from ciphermq.service.typed.encoding import encode

ENUMS = {
    "text": enum.Enum("Kind", {"PLACED": "placed", "PAID": "paid"}),
    "numbers": enum.Enum("Kind", ["PLACED", "PAID"]),
    "StrEnum": enum.StrEnum("Kind", ["PLACED", "PAID"]),
    "IntEnum": enum.IntEnum("Kind", ["PLACED", "PAID"]),
}


def model(name, fields):
    return pydantic.create_model(name, **{key: (kind, ...) for key, kind in fields})


def pydantic_dataclass(name, fields):
    return pydantic.dataclasses.dataclass(dataclasses.make_dataclass(name, fields))


MAKERS = [dataclasses.make_dataclass, msgspec.defstruct, model, pydantic_dataclass]


def read(annotation, payload):
    return decoder_for(annotation)(SimpleNamespace(payload=payload, content_type=None))


@pytest.mark.parametrize("make", MAKERS)
@pytest.mark.parametrize("kinds", ENUMS.values(), ids=ENUMS)
def test_the_tag_chooses_the_class_and_arrives_as_a_member(kinds, make, caplog):
    placed, paid = (make(it.name, [("data", bytes), ("type", Literal[it])]) for it in kinds)
    event = paid(data=b"receipt", type=kinds.PAID)
    holder = make("Holder", [("default", placed | paid)])
    cases = [(paid, event), (placed | paid, event), (holder, holder(default=event))]
    cases.append((list[placed | paid], [placed(data=b"order", type=kinds.PLACED), event]))
    if make is model:
        cases.append((Annotated[placed | paid, pydantic.Field(discriminator="type")], event))
    for annotation, value in cases:
        assert repr(read(annotation, encode(value)[0])) == repr(value)
    assert not caplog.records

    for annotation in (placed, placed | paid):
        with pytest.raises(ValueError):
            read(annotation, b'{"data": "", "type": "cancelled"}')
