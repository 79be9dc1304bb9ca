"""Makes the Python API reference from the docstrings of the public names.

A docstring has a summary, further paragraphs, and these sections, each with an indented body:

    Args, Attributes, Raises    one `name: text` for each item
    Returns, Yields             text
    Cancellation                text: what is left when the call is cancelled

A class documents its constructor. A paragraph or an attribute that begins with `Internal:` marks a
member that has a public name, but that applications don't need: the page only names it.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from importlib import import_module
from typing import Any

MODULES = {
    "ciphermq": (
        "ciphermq.client.outbox.relay.Relay",
        "ciphermq.client.groups.Groups",
        "ciphermq.client.v1_peers.V1Peers",
        "ciphermq.client.outbox.outcomes.FailedMessages",
        "ciphermq.client.outbox.outcomes.MessageState",
        "ciphermq.client.outbox.status.OutboxStatus",
        "ciphermq.client.outbox.proofs.DeliveryProof",
        "ciphermq.client.inbox.pending.Rejected",
    ),
    "ciphermq.sync": (
        "ciphermq.client.sync.groups.Groups",
        "ciphermq.client.sync.v1_peers.V1Peers",
    ),
    "ciphermq.testing": (),
    "ciphermq.testing.pytest": (),
    "ciphermq.amqp": (),
    "ciphermq.hsm": (),
    "ciphermq.kombu.tasks": (),
    "ciphermq.zmq": (),
    "ciphermq.zmq.asyncio": (),
    "ciphermq.tables": (),
}
"""The public modules, each with the classes that it doesn't export but that its methods return."""

NOT_CONSTRUCTED = {
    "Batch", "Client", "FailedMessages", "Groups", "HashTable", "Message", "MessageGap", "Peer",
    "ReceivedAmqp", "Receiver", "Rejected", "Relay", "SealedMessage", "Sender", "TableReader",
    "V1Peers", "DeliveryProof", "MessageState", "OutboxStatus",
}  # fmt: skip
"""Classes whose objects a program only gets, so that their constructors are not public."""

ITEM_SECTIONS = ("Args", "Attributes", "Raises")
TEXT_SECTIONS = ("Returns", "Yields", "Cancellation")
INTERNAL = "Internal:"


@dataclass
class Docstring:
    """A parsed docstring, without line breaks inside its paragraphs and items."""

    paragraphs: list[str] = field(default_factory=list)
    items: dict[str, dict[str, str]] = field(default_factory=dict)
    texts: dict[str, str] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str | None) -> Docstring:
        parsed = cls()
        for block in filter(None, inspect.cleandoc(text or "").split("\n\n")):
            head, _, body = block.partition(":\n")
            if head in ITEM_SECTIONS:
                items = (_unwrap(item).partition(": ") for item in re.split(r"\n(?= {4}\S)", body))
                parsed.items[head] = {name: meaning for name, _, meaning in items}
            elif head in TEXT_SECTIONS:
                parsed.texts[head] = _unwrap(body)
            else:
                parsed.paragraphs.append("\n".join(map(_unwrap, re.split(r"\n(?=- )", block))))
        return parsed

    @property
    def internal(self) -> bool:
        return any(paragraph.startswith(INTERNAL) for paragraph in self.paragraphs)


def _unwrap(text: str) -> str:
    return " ".join(text.split())


@dataclass
class Entry:
    """A public class, function, method or property."""

    name: str
    """With its module, or with its module and class."""
    value: Any
    """The class or the function; for a property, its getter."""
    is_property: bool = False

    @cached_property
    def doc(self) -> Docstring:
        return Docstring.parse(self.value.__doc__)

    @property
    def short_name(self) -> str:
        return self.name.rpartition(".")[2]

    @property
    def parameters(self) -> list[inspect.Parameter]:
        if self.is_property or self.short_name in NOT_CONSTRUCTED:
            return []
        parameters = inspect.signature(self.value).parameters.values()
        return [each for each in parameters if each.name not in ("self", "cls")]

    def members(self) -> Iterator[Entry]:
        """The methods and properties of a class, its own first, in the order of the source."""
        for name, value in self.attributes().items():
            if isinstance(value, property):
                yield Entry(f"{self.name}.{name}", value.fget, is_property=True)
            elif isinstance(value, cached_property):
                yield Entry(f"{self.name}.{name}", value.func, is_property=True)
            elif inspect.isfunction(function := getattr(value, "__func__", value)):
                yield Entry(f"{self.name}.{name}", function)

    def attributes(self) -> dict[str, Any]:
        """Everything public that this package defines in the class and its bases."""
        found: dict[str, Any] = {}
        for base in getattr(self.value, "__mro__", ()):
            if base.__module__.startswith("ciphermq."):
                found |= {name: value for name, value in vars(base).items() if name not in found}
        return {name: value for name, value in found.items() if not name.startswith("_")}


def entries(module_name: str) -> Iterator[Entry]:
    """The functions and classes of a public module. Errors have a page of their own."""
    module = import_module(module_name)
    values = {name: getattr(module, name) for name in module.__all__}
    for path in MODULES[module_name]:
        home, _, name = path.rpartition(".")
        values[name] = getattr(import_module(home), name)
    for name, value in sorted(values.items(), key=lambda item: inspect.isclass(item[1])):
        if inspect.isclass(value):
            if not issubclass(value, BaseException):
                yield Entry(f"{module_name}.{name}", value)
        elif callable(value):
            yield Entry(f"{module_name}.{name}", inspect.unwrap(value))  # a fixture wraps it


def api_page(notice: str = "") -> str:
    """The page, with `notice` below its heading."""
    page = _Page()
    for module_name in MODULES:
        page.add_module(module_name)
    contents = "\n".join(page.contents)
    return (
        f"# Python API\n\n{notice}{_INTRODUCTION}\n{contents}\n\n" + "\n\n".join(page.parts) + "\n"
    )


_INTRODUCTION = """\
[Which API should I use?](../guides/which-api.md) leads to the guides, and
[Errors](errors.md) has the classes of `ciphermq.errors`. A `Seconds` argument takes a number of
seconds or a `datetime.timedelta`.
"""


class _Page:
    def __init__(self) -> None:
        self.contents: list[str] = []
        self.parts: list[str] = []
        self._first_names: dict[object, str] = {}
        self._explained: dict[str, str] = {}
        """The name under which each text stands. A blocking twin links there."""

    def add_module(self, module_name: str) -> None:
        summary = Docstring.parse(import_module(module_name).__doc__).paragraphs[0]
        self.parts += [f"## {module_name}", summary.replace("``", "`")]
        links, aliases = [], []
        for entry in sorted(entries(module_name), key=_is_alias):
            first_name = self._first_names.setdefault(entry.value, entry.name)
            if first_name != entry.name:
                aliases.append(f"`{entry.short_name}` is {_link(first_name, first_name)}")
                continue
            links.append(_link(entry.short_name, entry.name))
            self._add(entry, "###")
            if inspect.isclass(entry.value):
                self._add_members(entry)
        if aliases:
            self.parts += [f"### Other names in {module_name}", "- " + "\n- ".join(aliases)]
        self.contents.append(f"- {_link(module_name, module_name)}: {', '.join(links)}")

    def _add_members(self, entry: Entry) -> None:
        members = list(entry.members())
        attributes = entry.doc.items.get("Attributes", {})
        internal = [name for name, text in attributes.items() if text.startswith(INTERNAL)]
        internal += [each.short_name for each in members if each.doc.internal]
        members = [each for each in members if not each.doc.internal]
        rows = {name: text for name, text in attributes.items() if name not in internal}
        rows |= {each.short_name: _property(each) for each in members if each.is_property}
        if rows:
            self.parts += ["**Attributes**", _list(rows)]
        if internal:
            names = ", ".join(f"`{name}`" for name in internal)
            self.parts.append(f"For CipherMQ's own use: {names}.")
        for member in members:
            if not member.is_property:
                self._add(member, "####")

    def _add(self, entry: Entry, level: str) -> None:
        self.parts.append(f"{level} {entry.name}")
        if entry.short_name not in NOT_CONSTRUCTED:
            self.parts.append(f"```text\n{_signature(entry)}\n```")
        doc = entry.doc
        parts = [*doc.paragraphs]
        for section in ("Args", "Returns", "Yields", "Raises", "Cancellation"):
            if section in doc.items:
                parts += [f"**{section}**", _list(doc.items[section])]
            elif section in doc.texts:
                parts.append(f"**{section}:** {doc.texts[section]}")
        first = self._explained.setdefault("".join(parts), entry.name)
        if first != entry.name and len(parts) > 1:
            parts = [parts[0], f"Arguments, result and errors are those of {_link(first, first)}."]
        self.parts += parts


def _is_alias(entry: Entry) -> bool:
    return bool(entry.short_name != entry.value.__name__)


def _property(entry: Entry) -> str:
    if _is_alias(entry):
        return f"Another name for `{entry.value.__name__}`."
    errors = entry.doc.items.get("Raises", {}).items()
    raises = (f"Raises `{name}`: {text[0].lower()}{text[1:]}" for name, text in errors)
    return " ".join([*entry.doc.paragraphs, *raises])


def _list(items: dict[str, str]) -> str:
    return "\n".join(f"- `{name}`: {text}" for name, text in items.items())


def _link(text: str, heading: str) -> str:
    return f"[`{text}`](#{heading.replace('.', '').lower()})"


def _signature(entry: Entry) -> str:
    """The call as the source declares it, with the values of its defaults."""
    arguments = []
    starred = False
    for each in entry.parameters:
        if each.kind is each.KEYWORD_ONLY and not starred:
            arguments.append("*")
        starred |= each.kind in (each.KEYWORD_ONLY, each.VAR_POSITIONAL)
        text = f"{spelt(each)}: {_annotation(each.annotation)}"
        arguments.append(text if each.default is each.empty else f"{text} = {_value(each.default)}")
    is_async = inspect.iscoroutinefunction(
        inspect.unwrap(entry.value)
    ) or inspect.isasyncgenfunction(entry.value)
    head = f"{'async ' if is_async else ''}{entry.short_name}("
    returns = entry.value.__annotations__["return"] if inspect.isfunction(entry.value) else ""
    tail = f") -> {returns}" if returns else ")"
    line = f"{head}{', '.join(arguments)}{tail}"
    if len(line) <= 100:
        return line
    return "\n".join([head, textwrap.indent(",\n".join(arguments), "    "), tail])


def spelt(parameter: inspect.Parameter) -> str:
    """A parameter's name with its stars."""
    stars = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}
    return f"{stars.get(parameter.kind, '')}{parameter.name}"


def _annotation(annotation: object) -> str:
    # msgspec evaluates the annotations of a Struct; all others are text.
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    return ast.unparse(ast.parse(text.replace("collections.abc.", "")))


def _value(default: Any) -> str:
    if inspect.isbuiltin(default):
        return f"{default.__module__}.{default.__name__}"
    if hasattr(default, "value"):  # of an enumeration
        return repr(default.value)
    return repr(dict(default) if hasattr(default, "keys") else default)
