"""AMQP methods without pamqp's validation of names.

pamqp restricts names to the letters and the length of the AMQP specification. RabbitMQ accepts any
UTF-8 of up to 255 bytes, such as `Aufträge`, `discount-10%` and `orders*`. So only the broker
checks names. A table of arguments may be passed already encoded (`field_tables.encode`), because
pamqp would choose the types of numbers itself.
"""

from __future__ import annotations

import pamqp.base
import pamqp.commands as spec
import pamqp.exceptions
import pamqp.frame
import pamqp.header
import pamqp.heartbeat

from ciphermq.proxy.migration.field_tables import encode

_NO_CREDIT = encode(
    [("x-credit", ("table", [("credit", ("long", 0)), ("drain", ("bool", False))]))]
)


class _AnyName:
    """A method whose names only the broker validates."""

    def validate(self) -> None:
        """Accept everything."""


class AmqpOpen(_AnyName, spec.Connection.Open):
    """Connection.Open, to a virtual host of any name."""


class AmqpDeclareQueue(_AnyName, spec.Queue.Declare):
    """Queue.Declare for any name."""


class _AnyArguments(_AnyName, pamqp.base.Frame):
    """A method whose last argument is the pre-encoded `table`."""

    table: bytes = bytes(4)

    def marshal(self) -> bytes:
        return super().marshal()[:-4] + self.table


class AmqpBindQueue(_AnyArguments, spec.Queue.Bind):
    """Queue.Bind for any names, and arguments of any types."""


class AmqpBindExchange(_AnyArguments, spec.Exchange.Bind):
    """Exchange.Bind for any names, and arguments of any types."""


class AmqpDeclareExchange(_AnyName, spec.Exchange.Declare):
    """Exchange.Declare for any name."""


class AmqpDeleteExchange(_AnyName, spec.Exchange.Delete):
    """Exchange.Delete for any name."""


class AmqpConsume(_AnyName, spec.Basic.Consume):
    """Basic.Consume for any name."""


class AmqpConsumeWithoutCredit(_AnyArguments, spec.Basic.Consume):
    """Basic.Consume without credit: brokers that support it deliver no message."""

    table = _NO_CREDIT


class AmqpGet(_AnyName, spec.Basic.Get):
    """Basic.Get for any name."""
