"""The messages of the three services. Their tags let one handler take several types."""

import msgspec


class Order(msgspec.Struct, tag=True):
    id: int
    item: str


class Invoice(msgspec.Struct, tag=True):
    order: Order
    number: int


class Parcel(msgspec.Struct, tag=True):
    order: Order
    number: int
