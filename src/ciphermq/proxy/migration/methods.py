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
    """A mixin that turns off pamqp's validation of names, leaving that to the broker."""

    def validate(self) -> None:
        """Accept any names."""


class AmqpOpen(_AnyName, spec.Connection.Open):
    """Connection.Open that accepts any vhost name, even one that pamqp would refuse."""


class AmqpDeclareQueue(_AnyName, spec.Queue.Declare):
    """Queue.Declare that accepts any queue name, even one that pamqp would refuse."""


class _AnyArguments(_AnyName, pamqp.base.Frame):
    """A method whose last argument is a field table, which is given already encoded in `table`."""

    table: bytes = bytes(4)

    def marshal(self) -> bytes:
        return super().marshal()[:-4] + self.table


class AmqpBindQueue(_AnyArguments, spec.Queue.Bind):
    """Queue.Bind that accepts names that pamqp would refuse, and an already encoded `table`."""


class AmqpBindExchange(_AnyArguments, spec.Exchange.Bind):
    """Exchange.Bind that accepts names that pamqp would refuse, and an already encoded `table`."""


class AmqpDeclareExchange(_AnyName, spec.Exchange.Declare):
    """Exchange.Declare that accepts any exchange name, even one that pamqp would refuse."""


class AmqpDeleteExchange(_AnyName, spec.Exchange.Delete):
    """Exchange.Delete that accepts any exchange name, even one that pamqp would refuse."""


class AmqpConsume(_AnyName, spec.Basic.Consume):
    """Basic.Consume that accepts any queue name, even one that pamqp would refuse."""


class AmqpConsumeWithoutCredit(_AnyArguments, spec.Basic.Consume):
    """Basic.Consume with the argument `x-credit` set to 0.

    A broker that supports the argument delivers no message to this consumer.
    """

    table = _NO_CREDIT


class AmqpGet(_AnyName, spec.Basic.Get):
    """Basic.Get that accepts any queue name, even one that pamqp would refuse."""
