"""A handler's definition, and the checks that find its mistakes before any message does."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from ciphermq._common import arguments, limits
from ciphermq.client.receiving.acceptance import Acceptance
from ciphermq.errors import UsageError
from ciphermq.protocol import ids
from ciphermq.service.decoding import Decoder, decoder_for

SERVICE_TIMEOUT: Final = 60.0  # limit
"""How long a call of a service's handler may take, by default."""

SERVICE_MAX_SIZE: Final = limits.MIB  # limit
"""The largest payload that a service's handler accepts by default. An Outbox sends none larger."""

SERVICE_MAX_CONCURRENCY: Final = 1000  # limit
"""The highest `concurrency` of a service's handler. Each call has a connection to PostgreSQL."""


@dataclass(frozen=True, kw_only=True)
class HandlerDefinition:
    """A function, and the checked arguments of `Service.handler`."""

    function: Callable[..., Any]
    decode: Decoder
    takes_message: bool
    senders: list[str]
    queue: str
    is_group: bool
    binding: tuple[str, str] | None
    concurrency: int | None
    key: Callable[[Any], Hashable] | None
    timeout: float
    max_size: int

    @property
    def name(self) -> str:
        """The function's name, for errors and the log."""
        return name_of(self.function)

    @property
    def routes(self) -> list[tuple[str, str]]:
        """The signed routes that lead to its queue."""
        if self.binding is None:
            return [("", self.queue)]
        exchange, key = self.binding
        return [("", self.queue), (exchange, key or "#")]  # a fanout exchange ignores keys


def define(
    function: Callable[..., Any],
    inbox: str,
    *,
    senders: object,
    queue: object,
    group: object,
    exchange: object,
    routing_key: object,
    concurrency: object,
    key: Callable[[Any], Hashable] | None,
    timeout: object,
    max_size: object,
) -> HandlerDefinition:
    """Check the arguments of `Service.handler`. Raises `UsageError`."""
    takes_message = accepts(function, 3) and (
        not accepts(function, 2) or _name_of_parameter(function, 2) == "message"
    )
    if not (takes_message or accepts(function, 2)) or _name_of_parameter(function, 1) == "message":
        raise UsageError("its parameters must be (payload, db) or (payload, db, message)")
    arguments.callback("key", key)
    if key is not None and (is_async(key) or not accepts(key, 1)):
        raise arguments.wrong("key", "a plain function that takes the payload", key)
    if not 0 < (seconds := arguments.seconds("timeout", timeout)) <= limits.DAY:
        raise arguments.wrong("timeout", "above 0 seconds and at most a day", timeout)
    slots = None if concurrency is None else arguments.count("concurrency", concurrency, 1)
    if slots is not None and slots > SERVICE_MAX_CONCURRENCY:
        raise arguments.wrong("concurrency", f"at most {SERVICE_MAX_CONCURRENCY}", concurrency)
    definition = HandlerDefinition(
        function=function,
        decode=decoder_for(_payload_type(function)),
        takes_message=takes_message,
        senders=arguments.names("senders", senders),
        queue=_queue(inbox, queue, group),
        is_group=group is not None,
        binding=_binding(exchange, routing_key),
        concurrency=slots,
        key=key,
        timeout=seconds,
        max_size=arguments.size("max_size", max_size, 1),
    )
    Acceptance.of(definition.routes, definition.senders, definition.max_size)
    return definition


def _name_of_parameter(function: Callable[..., Any], index: int) -> str | None:
    names = list(inspect.signature(function).parameters)
    return names[index] if index < len(names) else None


def _queue(inbox: str, queue: object, group: object) -> str:
    if group is None:
        return inbox if queue is None else arguments.name("queue", queue)
    if queue is not None:
        raise UsageError("a handler has one queue: give `queue` or `group`, not both")
    if "/" not in (name := ids.check_receiver(arguments.name("group", group))):
        raise UsageError(f"a group's name is OWNER/NAME, not {name!r}")
    return name


def _binding(exchange: object, routing_key: object) -> tuple[str, str] | None:
    key = arguments.name("routing_key", routing_key)
    if exchange is not None and (name := arguments.name("exchange", exchange)):
        return name, key
    if key:
        raise UsageError("`routing_key` needs an `exchange`")
    return None


def _payload_type(function: Callable[..., Any]) -> Any:
    first = next(iter(inspect.signature(function).parameters.values()))
    if first.annotation is first.empty:
        raise UsageError(
            f"its parameter `{first.name}` needs an annotation: bytes, str, Message, or a type to "
            "decode JSON as"
        )
    # Only this annotation is evaluated: that of `db` may be imported for type checkers alone.
    holder = SimpleNamespace(__annotations__={"payload": first.annotation})
    names = getattr(inspect.unwrap(_body(function)), "__globals__", {})
    try:
        return typing.get_type_hints(holder, names, include_extras=True)["payload"]
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise UsageError(
            f"the annotation of `{first.name}` can't be evaluated ({error}): define or import the "
            "type at the top level of the module, above the handler"
        ) from None


def _body(function: Callable[..., Any]) -> Callable[..., Any]:
    """The function that a partial or a callable object runs."""
    if isinstance(function, partial):
        return _body(function.func)
    return function if inspect.isroutine(function) else type(function).__call__


def accepts(function: Callable[..., Any], count: int) -> bool:
    """Whether it takes that many arguments. Raises `UsageError` if a call would not run it."""
    if not callable(typing.cast("object", function)):
        raise arguments.wrong("function", "a function", function)
    if inspect.isgeneratorfunction(_body(function)) or inspect.isasyncgenfunction(_body(function)):
        raise UsageError("it can't `yield`: its body would never run")
    try:
        inspect.signature(function).bind(*[None] * count)
    except TypeError:
        return False
    except ValueError:  # some built-in functions have no signature, and only suit as a key
        return count == 1
    return True


def is_async(function: Callable[..., Any]) -> bool:
    """Whether it is defined with `async def`."""
    return inspect.iscoroutinefunction(_body(function))


def name_of(function: object) -> str:
    """A function's name, for errors and the log."""
    return getattr(getattr(function, "func", function), "__name__", type(function).__name__)


@contextmanager
def naming(function: object) -> Iterator[None]:
    """Put the function's name before each `UsageError` of the block."""
    try:
        yield
    except UsageError as error:
        raise type(error)(f"handler `{name_of(function)}`: {error}") from None
