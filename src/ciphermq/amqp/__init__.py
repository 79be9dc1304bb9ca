"""End-to-end encryption for programs that use RabbitMQ through pika, aio-pika or another client.

::

    from ciphermq import amqp

    sealer = amqp.AmqpSealer("orders", "shop", "billing", keys="/etc/ciphermq/keys")
    sealed = sealer.seal(b"2 chairs", {"type": "order"}, exchange="orders", routing_key="eu.1")
    channel.basic_publish("orders", "eu.1", sealed.body, pika.BasicProperties(**sealed.properties))

Other programs, in any language, get the same encryption by running `ciphermq-proxy` beside them.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from ciphermq.amqp.opener import AmqpOpener, ReceivedAmqp
    from ciphermq.amqp.sealer import AmqpSealer, SealedMessage

__all__ = ["AmqpOpener", "AmqpSealer", "ReceivedAmqp", "SealedMessage"]

_MODULES: Final = {
    "AmqpOpener": "opener",
    "AmqpSealer": "sealer",
    "ReceivedAmqp": "opener",
    "SealedMessage": "sealer",
}


def _import_on_first_use(name: str) -> Any:
    # Import the classes on first use. Every proxy imports `field_table` and `limits` from this
    # package, but only a proxy that is configured to encrypt messages should load the rest.
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = globals()[name] = getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
    return value


# A type checker that sees a module's `__getattr__` accepts every name, even a misspelt one.
if not TYPE_CHECKING:
    __getattr__ = _import_on_first_use


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
