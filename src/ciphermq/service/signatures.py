"""Inspects a function's parameters, and whether it is async, through its decorators.

If a decorator's wrapper names its parameters, the wrapper's signature counts. If the wrapper takes
`*args`, the wrapped function's signature counts.

Only a call shows that a non-async wrapper hides an async handler, so such a wrapper runs twice for
the first messages. An async wrapper avoids that.
"""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from inspect import Parameter
from types import MethodType
from typing import Any

type Function = Callable[..., Any]


def takes(function: Function, count: int) -> bool:
    """Return whether `function` can be called with `count` arguments. Raises `ValueError` if it has
    no signature.
    """
    for depth, layer in enumerate(_layers(function)):
        signature = _signature(layer)
        is_open = _is_open(signature)
        # A wrapper with `*args` may add arguments of its own. So the function inside it may require
        # more than `count` arguments, which `bind_partial` allows.
        bind = signature.bind_partial if depth else signature.bind
        try:
            bind(*[None] * count)
        except TypeError:
            return False
        if not is_open:
            break
    return True


def parameters(function: Function) -> list[Parameter]:
    """Return the parameters that a call of `function` must fit. Decorators whose wrappers take
    `*args` are skipped.
    """
    signatures = [_signature(each) for each in _layers(function)]
    deciding = next((each for each in signatures if not _is_open(each)), signatures[-1])
    return list(deciding.parameters.values())


def first_parameter(function: Function) -> Parameter:
    """Return the parameter of the innermost function that gets a caller's first argument."""
    first, inner = parameters(function)[0], _signature(_layers(function)[-1]).parameters
    return inner.get(first.name) or next(iter(inner.values()), first)


def global_names(function: Function) -> dict[str, Any]:
    """Return the global names in which the function's annotations are evaluated."""
    return getattr(inspect.unwrap(_body(_layers(function)[-1])), "__globals__", {})


def is_async(function: Function) -> bool:
    """Return whether `function` itself is an `async def`, whatever it wraps."""
    return inspect.iscoroutinefunction(_body(function))


def wraps_async(function: Function) -> bool:
    """Return whether `function` is a non-async wrapper around an `async def`.

    Only a call shows whether such a wrapper runs the coroutine, or returns it.
    """
    return not is_async(function) and any(map(is_async, _layers(function)))


def is_generator(function: Function) -> bool:
    """Return whether `function` is a generator function, plain or async."""
    body = _body(function)
    return inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body)


def _layers(function: Function) -> list[Function]:
    """Return `function` and each function that its decorators have wrapped, from the outside in."""
    if isinstance(function, partial):
        inner = _layers(function.func)[1:]
        return [function, *(partial(it, *function.args, **function.keywords) for it in inner)]
    if isinstance(function, MethodType):
        inner = _layers(function.__func__)[1:]
        return [function, *(MethodType(each, function.__self__) for each in inner)]
    if hasattr(function, "__signature__"):  # a decorator has declared the signature
        return [function]
    if hasattr(function, "__wrapped__"):
        return [function, *_layers(function.__wrapped__)]
    if inspect.isfunction(call := type(function).__call__):
        return _layers(MethodType(call, function))
    return [function]


def _body(function: Function) -> Function:
    """Return the function that really runs when `function`, perhaps a partial or an object, is
    called.
    """
    if isinstance(function, partial):
        return _body(function.func)
    return function if inspect.isroutine(function) else type(function).__call__


def _signature(layer: Function) -> inspect.Signature:
    # An annotation may name what is imported only for type checkers.
    try:
        return inspect.signature(layer, follow_wrapped=False, annotation_format=Format.FORWARDREF)
    except ValueError:  # a wrapper written in C, such as `functools.cache`, has no signature
        return inspect.signature(layer, annotation_format=Format.FORWARDREF)


def _is_open(signature: inspect.Signature) -> bool:
    return any(each.kind is each.VAR_POSITIONAL for each in signature.parameters.values())
