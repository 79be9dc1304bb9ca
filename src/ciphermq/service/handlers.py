"""A handler's definition, and the checks that find mistakes in it before the first message
arrives.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import CoroutineType, NoneType, UnionType
from typing import Any, Final

from ciphermq._common import arguments, limits
from ciphermq._common.quantities import Seconds
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.opening.acceptance import Acceptance
from ciphermq.errors import UsageError
from ciphermq.protocol import ids
from ciphermq.service import signatures
from ciphermq.service.backoff import HandlerBackoff
from ciphermq.service.typed.decoding import Decoder, decoder_for
from ciphermq.service.typed.shapes import evaluate

SERVICE_TIMEOUT: Final = 60.0  # limit
"""How long a call of a service's handler may take, by default."""

SERVICE_MAX_SIZE: Final = limits.MIB  # limit
"""The largest payload that a service's handler accepts by default. It is also an Outbox's limit."""

SERVICE_MAX_CONCURRENCY: Final = 1000  # limit
"""The highest `concurrency` of a service's handler. Each call takes a connection or a thread."""

SERVICE_MAX_BATCH: Final = 1024  # limit
"""The highest `batch` of a service's handler. If one call fails, all calls of its batch are
repeated.
"""


class ReturnsCoroutine(Exception):
    """A decorator's non-async wrapper has returned the coroutine of an `async def` without running
    it. So the decorated function must be called as an async one.
    """


@dataclass(frozen=True, kw_only=True)
class HandlerDefinition:
    """A function, and the checked arguments of `Service.handler`."""

    function: Callable[..., Any]
    decode: Decoder
    takes_message: bool
    has_transaction: bool
    senders: list[str]
    queue: str
    is_group: bool
    binding: tuple[str, str] | None
    concurrency: int | None
    batch: int
    key: Callable[[Any], Hashable] | None
    timeout: float
    backoff: HandlerBackoff | None
    max_size: int

    @property
    def name(self) -> str:
        """Return the function's name, for errors and the log."""
        return name_of(self.function)

    @property
    def routes(self) -> list[tuple[str, str]]:
        """The (exchange, routing key) pairs through which this handler accepts messages. A sender
        signs the pair that it sends to, and the receiver compares it with this list.
        """
        if self.binding is None:
            return [("", self.queue)]
        exchange, key = self.binding
        return [("", self.queue), (exchange, key or "#")]  # a fanout exchange ignores keys


def define(
    function: Callable[..., Any],
    inbox: str,
    *,
    senders: object,
    topic: object,
    queue: object,
    group: object,
    exchange: object,
    routing_key: object,
    transaction: object,
    concurrency: object,
    batch: object,
    key: Callable[[Any], Hashable] | None,
    timeout: object,
    backoff: Callable[[int], Seconds] | None,
    max_size: object,
) -> HandlerDefinition:
    """Check the arguments of `Service.handler`. Raises `UsageError`."""
    has_transaction = arguments.flag("transaction", transaction)
    takes_message = _takes_message(function, has_transaction=has_transaction)
    if takes_message and not has_transaction:
        _check_message_parameter(function)
    arguments.callback("key", key)
    if key is not None and (is_async(key) or not accepts(key, 1)):
        raise arguments.wrong("key", "a plain function that takes the payload", key)
    if not 0 < (seconds := arguments.seconds("timeout", timeout)) <= limits.DAY:
        raise arguments.wrong("timeout", "above 0 seconds and at most a day", timeout)
    slots = None if concurrency is None else arguments.count("concurrency", concurrency, 1)
    if slots is not None and slots > SERVICE_MAX_CONCURRENCY:
        raise arguments.wrong("concurrency", f"at most {SERVICE_MAX_CONCURRENCY}", concurrency)
    if isinstance(batch, bool):  # `batch=True` would silently mean 1
        raise arguments.wrong("batch", "a number of messages, such as 64", batch)
    if (together := arguments.count("batch", batch, 1)) > SERVICE_MAX_BATCH:
        raise arguments.wrong("batch", f"at most {SERVICE_MAX_BATCH}", batch)
    if together > 1 and not has_transaction:
        raise UsageError(
            "`batch` lets messages share a transaction, and with `transaction=False` there is "
            "none: leave out `batch`, and give `concurrency` for more calls at a time"
        )
    if topic is not None:
        if queue is not None or group is not None or exchange or routing_key:
            raise UsageError(
                "a `topic` has a queue of its own: leave out `queue`, `group`, `exchange` and "
                "`routing_key`"
            )
        queue = ids.topic_queue(inbox, ids.check_topic(arguments.name("topic", topic)))
    definition = HandlerDefinition(
        function=function,
        decode=decoder_for(_payload_type(function)),
        takes_message=takes_message,
        has_transaction=has_transaction,
        senders=arguments.names("senders", senders),
        queue=_queue(inbox, queue, group),
        is_group=group is not None,
        binding=_binding(exchange, routing_key),
        concurrency=slots,
        batch=together,
        key=key,
        timeout=seconds,
        backoff=_backoff(backoff, name_of(function)),
        max_size=arguments.size("max_size", max_size, 1),
    )
    Acceptance.of(definition.routes, definition.senders, definition.max_size)
    return definition


def _takes_message(function: Callable[..., Any], *, has_transaction: bool) -> bool:
    """Check a handler's parameters, and return whether the last one is for the `Message`."""
    position = 2 if has_transaction else 1
    counts = _argument_counts(function, (position, position + 1))
    names = _parameter_names(function)
    if has_transaction and (not counts or names[1:2] == ["message"]):
        raise UsageError(
            "its parameters must be (payload, db) or (payload, db, message). If it calls another "
            "system and needs no `db`, give `transaction=False`, and take (payload) or "
            "(payload, message)"
        )
    if not has_transaction and ("db" in names or _takes_connection(names)):
        raise UsageError(
            "with `transaction=False` it gets no `db`, so its parameters must be (payload) or "
            "(payload, message). To write, use `service.transaction()` or your ORM, as in a view"
        )
    if not has_transaction and not (counts and names):
        raise UsageError(
            "its parameters must be (payload) or (payload, message), which it gets by position. "
            "To pass several values, send one dataclass or dict"
        )
    if len(counts) == 1:
        return counts == [position + 1]
    if len(names) <= position or names[position] == "message":
        return len(names) > position
    # The function can be called both with and without the message, because a parameter has a
    # default or a decorator takes `*args`. Such a decorator may pass the message on, or may supply
    # that argument itself. So we judge by the parameter's default and annotation.
    last = signatures.parameters(function)[position]
    is_needed = last.default is last.empty and last.kind is last.POSITIONAL_OR_KEYWORD
    is_untyped = last.annotation in (last.empty, Any, "Any")
    return is_needed and (is_untyped or "Message" in str(last.annotation))


def _check_message_parameter(function: Callable[..., Any]) -> None:
    """Raise `UsageError` if the second parameter's annotation is a class that doesn't accept a
    `Message`.

    A Celery or Huey task often has several parameters. If such a function became a handler
    unchanged, it would get the `Message` as its second argument, and might pass that on to another
    system.
    """
    parameters = signatures.parameters(function)
    if len(parameters) < 2 or parameters[1].annotation is parameters[1].empty:
        return
    second = parameters[1]
    try:
        annotation = evaluate(second.annotation, signatures.global_names(function))
        classes = _classes_in(annotation)
        if any(each is Any or issubclass(Message, each) for each in classes):
            return
    # The annotation is no class, or is imported under `TYPE_CHECKING` alone.
    except NameError, AttributeError, SyntaxError, TypeError:
        return
    expected = " or ".join(each.__name__ for each in classes if each is not NoneType) or "None"
    raise UsageError(
        f"its second parameter gets the `ciphermq.Message`, but `{second.name}` is annotated as "
        f"{expected}. To pass several values, send one dataclass or dict. To write, use "
        "`service.transaction()` or your ORM"
    )


def _classes_in(annotation: Any) -> list[Any]:
    """Return the classes that an annotation allows, such as each member of a union."""
    origin = typing.get_origin(annotation)
    members = typing.get_args(annotation)
    if origin is typing.Annotated:
        return _classes_in(members[0])
    if origin is UnionType:
        return [each for member in members for each in _classes_in(member)]
    return [origin or annotation]


def _parameter_names(function: Callable[..., Any]) -> list[str]:
    try:
        return [each.name for each in signatures.parameters(function)]
    except ValueError:  # some built-in functions have no signature
        return []


def _takes_connection(names: list[str]) -> bool:
    """Return whether the second parameter's name suggests a database connection or session."""
    return len(names) > 1 and names[1] in ("session", "connection", "conn")


def _backoff(function: Callable[[int], Seconds] | None, handler: str) -> HandlerBackoff | None:
    if function is None:
        return None
    example = "such as `lambda failures: 60 * failures`"
    if not callable(typing.cast("object", function)):
        raise arguments.wrong("backoff", f"a function that returns seconds, {example}", function)
    if is_async(function):
        raise UsageError(f"`backoff` can't be async: give a plain function, {example}")
    if not accepts(function, 1):
        raise UsageError(f"`backoff` must take one argument, the number of failures, {example}")
    return HandlerBackoff(function, handler)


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
    first = signatures.first_parameter(function)
    if first.annotation is first.empty:
        raise UsageError(
            f"its parameter `{first.name}` needs an annotation: bytes, str, Message, or a type to "
            "decode JSON as. A decorator keeps the annotation only with `functools.wraps`"
        )
    # We evaluate only the payload's annotation, because the type of `db` may be imported under
    # `TYPE_CHECKING` alone.
    try:
        return evaluate(first.annotation, signatures.global_names(function))
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise UsageError(
            f"the annotation of `{first.name}` can't be evaluated ({error}): define or import the "
            "type at the top level of the module, above the handler"
        ) from None


def accepts(function: Callable[..., Any], count: int) -> bool:
    """Return whether `function` takes `count` arguments. Raises `UsageError` if it is not callable,
    or is a generator function.
    """
    return bool(_argument_counts(function, (count,)))


def _argument_counts(function: Callable[..., Any], wanted: tuple[int, ...]) -> list[int]:
    if not callable(typing.cast("object", function)):
        raise arguments.wrong("function", "a function", function)
    if signatures.is_generator(function):
        raise UsageError("it can't `yield`: its body would never run")
    try:
        return [count for count in wanted if signatures.takes(function, count)]
    # Some built-in functions have no signature. We assume that they take one argument, so that they
    # can serve as a `key` or a `backoff`.
    except ValueError:
        return [count for count in wanted if count == 1]


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether `function` is defined with `async def`."""
    return signatures.is_async(function)


def starts_async(function: Callable[..., Any], check: Callable[..., None]) -> bool:
    """Return whether to treat `function` as async at its first call. `check` is the database's
    `check_function`.

    A decorator may put a non-async wrapper around an `async def`, and only a call shows whether
    that wrapper runs the coroutine or returns it. So the wrapper is first called as a non-async
    function, if the database has blocking connections. If that call raises `ReturnsCoroutine`, the
    wrapper is treated as async from then on.
    """
    if not signatures.wraps_async(function):
        return is_async(function)
    try:
        check(is_async=False)
    except UsageError:
        return True
    return False


def check_not_coroutine(function: Callable[..., Any], result: object) -> None:
    """Raise `ReturnsCoroutine` if `function` is a non-async wrapper around an `async def`, and its
    `result` is the coroutine, which has not run.
    """
    if isinstance(result, CoroutineType) and signatures.wraps_async(function):
        result.close()
        raise ReturnsCoroutine


def name_of(function: object) -> str:
    """Return a function's name, for errors and the log."""
    return getattr(getattr(function, "func", function), "__name__", type(function).__name__)


@contextmanager
def naming(function: object) -> Iterator[None]:
    """Prefix the text of any `UsageError` that the block raises with the function's name."""
    try:
        yield
    except UsageError as error:
        raise type(error)(f"handler `{name_of(function)}`: {error}") from None
