"""Makes the Python API reference from the docstrings of the public names.

A docstring has a summary, further paragraphs, and these sections, each with an indented body:

    Args, Attributes, Raises    one `name: text` for each item
    Returns, Yields             text
    Cancellation                text: what is left when the call is cancelled

A class documents its constructor. A paragraph or an attribute that begins with `Internal:` marks a
member that has a public name, but that applications don't need: the page leaves it out, and
its docstring needs no sections.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from importlib import import_module
from typing import Any, NamedTuple

MODULES = {
    "ciphermq": (
        "ciphermq.client.outbox.relay.relay.Relay",
        "ciphermq.client.groups.Groups",
        "ciphermq.client.v1_peers.V1Peers",
        "ciphermq.client.outbox.outcomes.FailedMessages",
        "ciphermq.client.outbox.outcomes.MessageState",
        "ciphermq.client.outbox.status.OutboxStatus",
        "ciphermq.client.outbox.jobs.JobSummary",
        "ciphermq.client.outbox.jobs.JobStatus",
        "ciphermq.client.outbox.recovery.lost_messages.ResentMessages",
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


class Topic(NamedTuple):
    """One page of the reference."""

    file: str
    title: str
    summary: str
    names: tuple[str, ...] = ()
    """Its functions and classes of `ciphermq` itself, in the order of the page."""
    modules: tuple[str, ...] = ()
    """The modules that it has whole, in the order of the page."""

    def position(self, entry: Entry) -> int:
        module, _, name = entry.name.rpartition(".")
        return self.names.index(name) if module == "ciphermq" else self.modules.index(module)


TOPICS = (
    Topic(
        "api-service.md",
        "Service",
        "A [service](../services/service.md) handles each message exactly once, in a transaction "
        "of its database.",
        ("Service",),
    ),
    Topic(
        "api-testing.md",
        "Testing",
        "Two brokers and their fixtures, to [test an application](../services/testing.md).",
        modules=("ciphermq.testing", "ciphermq.testing.pytest"),
    ),
    Topic(
        "api-client.md",
        "Client",
        "A [client](../client/basics.md) is one connection to a broker, for asyncio.",
        ("connect", "Client", "Guarded"),
    ),
    Topic(
        "api-messages.md",
        "Senders, receivers and messages",
        "A client makes senders and [receivers](../client/basics.md#receive), "
        "and a receiver delivers messages.",
        ("Sender", "OutgoingMessage", "Receiver", "Message", "Batch", "MessageGap"),
    ),
    Topic(
        "api-outbox.md",
        "Outbox",
        "An [Outbox](../client/outbox-inbox.md) stores messages in the sender's own transaction, "
        "and its relay publishes them.",
        (
            "Outbox",
            "PostgresOutbox",
            "Relay",
            "OutboxStatus",
            "JobSummary",
            "JobStatus",
            "MessageState",
            "FailedMessages",
            "ResentMessages",
        ),
    ),
    Topic(
        "api-inbox.md",
        "Inbox and receipts",
        "An [Inbox](../client/outbox-inbox.md) deduplicates messages in the receiver's own "
        "transaction, and a [receipt](../start/guarantees.md#confirms-acks-and-receipts) tells "
        "the sender of each outcome.",
        ("Inbox", "PostgresInbox", "Rejected", "Receipts", "verify_receipt", "DeliveryProof"),
    ),
    Topic(
        "api-identities.md",
        "Identities and groups",
        "An identity has a client's certificate and keys. The members of a "
        "[group](../client/groups.md) share a key.",
        ("Identity", "Groups", "V1Peers"),
    ),
    Topic(
        "api-sync.md",
        "Blocking client",
        "`ciphermq.sync` is the client for "
        "[programs without asyncio](../client/basics.md#without-async).",
        modules=("ciphermq.sync",),
    ),
    Topic(
        "api-extensions.md",
        "Celery, sealed AMQP and tokens",
        "Transactional tasks for [Celery](../extensions/celery.md), "
        "[sealed AMQP](../extensions/sealed-amqp.md) on RabbitMQ, "
        "and encryption with [a hardware token](../security/tokens.md).",
        modules=("ciphermq.kombu.tasks", "ciphermq.amqp", "ciphermq.hsm"),
    ),
    Topic(
        "api-zeromq.md",
        "ZeroMQ",
        "[ZeroMQ sockets with TLS](../extensions/zeromq.md), blocking and for asyncio.",
        modules=("ciphermq.zmq", "ciphermq.zmq.asyncio"),
    ),
    Topic(
        "api-tables.md",
        "Hash tables",
        "`ciphermq.tables` has [hash tables in mapped files](../internals/tables.md).",
        modules=("ciphermq.tables",),
    ),
)
"""The pages, in the order of the index. Each needs a line in `docs/README.md`."""

NOT_CONSTRUCTED = {
    "Batch", "Client", "FailedMessages", "Groups", "HashTable", "Message", "MessageGap", "Peer",
    "ReceivedAmqp", "Receiver", "Rejected", "Relay", "SealedMessage", "Sender", "TableReader",
    "V1Peers", "DeliveryProof", "MessageState", "OutboxStatus", "ResentMessages",
    "JobSummary", "JobStatus", "SentMessage",
}  # fmt: skip
"""Classes whose objects a program only gets, so that their constructors are not public."""

ITEM_SECTIONS = ("Args", "Attributes", "Raises")
TEXT_SECTIONS = ("Returns", "Yields", "Cancellation")
INTERNAL = "Internal:"

HEADINGS = {"ciphermq.Outbox.status": "ciphermq.Outbox.status (method)"}
"""Headings that differ from their names, because a class's heading would have the same anchor."""

MANY_METHODS = 5
"""If this many methods raise an error for the same reason, their class explains the error."""

LONG_ITEMS = 20
"""If a list shares this many words with an earlier list of its page, it links there instead."""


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

    def __bool__(self) -> bool:
        return bool(self.paragraphs or self.texts or any(self.items.values()))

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


def topic_of(name: str) -> Topic:
    """The topic of a function or class, given with its module."""
    module, _, short_name = name.rpartition(".")
    named = (each for each in TOPICS if module == "ciphermq" and short_name in each.names)
    topic = next(named, None) or next((each for each in TOPICS if module in each.modules), None)
    if topic is None:
        raise LookupError(f"{name} has no page: add it to TOPICS in docs/api_reference.py")
    return topic


def api_pages(notice: str = "") -> dict[str, str]:
    """The index and the page of each topic, by file name, with `notice` below their headings."""
    by_topic: dict[Topic, list[Entry]] = {topic: [] for topic in TOPICS}
    for module_name in MODULES:
        for entry in sorted(entries(module_name), key=_is_alias):
            by_topic[topic_of(entry.name)].append(entry)
    writer, pages, rows = _Writer(), {}, []
    for topic, found in by_topic.items():
        body, names = writer.write(topic, sorted(found, key=topic.position))
        contents = ", ".join(_link(name.rpartition(".")[2], name, topic) for name in names)
        pages[topic.file] = (
            f"# Python API: {topic.title}\n\n{notice}{topic.summary} "
            f"[The index](api.md) lists the other topics.\n\n{contents}\n\n{body}\n"
        )
        links = ", ".join(_link(name.removeprefix("ciphermq."), name) for name in names)
        rows.append(f"| [{topic.title}]({topic.file}) | {links} |\n")
    table = "| topic | in the package `ciphermq` |\n| --- | --- |\n" + "".join(rows)
    return {"api.md": f"# Python API\n\n{notice}{_INTRODUCTION}\n{table}", **pages}


_INTRODUCTION = """\
Most programs need only [`Service`](api-service.md).
[Which API should I use?](../start/choosing.md) leads to the guides, and
[Errors](errors.md) has the classes of `ciphermq.errors`. A `Seconds` argument takes a number of
seconds or a `datetime.timedelta`. Names that these pages don't list can change in any release.
"""


class _Writer:
    """Writes one topic after another, and links to what an earlier topic has explained."""

    def __init__(self) -> None:
        self._topic = TOPICS[0]
        self._parts: list[str] = []
        self._first_names: dict[object, str] = {}
        self._explained: dict[str, Entry] = {}
        """The page's first entry with each text. A later entry with the same text links there."""
        self._written: dict[str, Entry] = {}
        """For each name, the entry whose section explains it."""
        self._lists: dict[str, dict[str, dict[str, str]]] = {}
        """The items that this page has printed in full, by their section and their entry's name."""

    def write(self, topic: Topic, found: Sequence[Entry]) -> tuple[str, list[str]]:
        """Return the topic's text, and the names that have a heading in it."""
        self._topic, self._parts, self._lists, self._explained = topic, [], {}, {}
        names, aliases = [], []
        for entry in found:
            first_name = self._first_names.setdefault(entry.value, entry.name)
            if first_name != entry.name:
                aliases.append(f"- `{entry.name}` is {_link(first_name, first_name, topic)}")
                continue
            names.append(entry.name)
            self._add(entry, "##", {})
            if inspect.isclass(entry.value):
                self._add_members(entry)
        if aliases:
            self._parts += ["## Other names", "\n".join(aliases)]
        return "\n\n".join(self._parts), names

    def _add_members(self, entry: Entry) -> None:
        members = [each for each in entry.members() if not each.doc.internal]
        if rows := _attribute_rows(entry):
            self._parts += ["**Attributes**", self._items(entry, "Attributes", rows)]
        methods = [each for each in members if not each.is_property]
        self._add_copies(methods)
        methods = [each for each in methods if each.name not in self._written]
        common = _common_errors([each for each in methods if self._twin(each) is None])
        if common:
            self._parts += ["**Errors of many methods**", _list(common)]
        for method in methods:
            self._add(method, "###", common)

    def _add_copies(self, methods: Sequence[Entry]) -> None:
        """List the methods that equal those of an earlier class. They get no sections."""
        links: dict[str, list[str]] = {}
        for method in methods:
            twin = self._twin(method)
            if twin is not None and _is_copy(method, twin):
                self._written[method.name] = twin
                owner = twin.name.rpartition(".")[0]
                manner = ", without `await`" if ".sync." in method.name else ""
                link = _link(method.short_name, twin.name, self._topic)
                links.setdefault(f"**Methods as in `{owner}`{manner}:**", []).append(link)
        self._parts += [f"{label} {', '.join(each)}." for label, each in links.items()]

    def _twin(self, entry: Entry) -> Entry | None:
        """Return the earlier entry that has the same text, or else the blocking or async twin."""
        return self._explained.get(repr(entry.doc)) or self._written.get(_twin_name(entry.name))

    def _add(self, entry: Entry, level: str, common_errors: dict[str, str]) -> None:
        doc, signature, twin = entry.doc, _signature(entry), self._twin(entry)
        if twin is not None:
            doc = _difference(doc, twin.doc)
            link = _link(twin.name, twin.name, self._topic)
            summary = entry.doc.paragraphs[0]
            doc.paragraphs = [each for each in doc.paragraphs if each != summary]
            if missing := _missing_arguments(entry, twin):
                doc.paragraphs.append(f"There is no argument {' or '.join(missing)}.")
            ending = ", with these differences:" if doc else "."
            shared = "Arguments and details" if "Args" in entry.doc.items else "Details"
            pointer = f"{shared} are as in {link}{ending}"
            # A twin's section has only its differences, so that they stand out.
            is_repeated = summary == twin.doc.paragraphs[0]
            doc.paragraphs.insert(0, pointer if is_repeated else f"{summary} {pointer}")
            if "\n" in signature and _arguments(entry) == _arguments(twin):
                signature = _signature(entry, ["..."])
        self._parts.append(f"{level} {HEADINGS.get(entry.name, entry.name)}")
        if entry.short_name not in NOT_CONSTRUCTED:
            self._parts.append(f"```text\n{signature}\n```")
        self._parts += doc.paragraphs
        for section in ("Args", "Returns", "Yields", "Raises", "Cancellation"):
            if items := doc.items.get(section):
                own = _changed(items, common_errors)
                rows = self._items(entry, section, own)
                owner = entry.name.rpartition(".")[0]
                if names := ", ".join(f"`{name}`" for name in items if name not in own):
                    link = _link(owner.removeprefix("ciphermq."), owner, self._topic)
                    rows += f"\n- {names}: See {link}."
                self._parts += [f"**{section}**", rows.strip()]
            elif section in doc.texts:
                self._parts.append(f"**{section}:** {doc.texts[section]}")
        self._written[entry.name] = entry
        self._explained.setdefault(repr(entry.doc), entry)

    def _items(self, entry: Entry, section: str, items: dict[str, str]) -> str:
        """Return a list whose last row links to the earlier list that shares most of its text."""
        lists = self._lists.setdefault(section, {})
        twin = self._written.get(_twin_name(entry.name))
        if section == "Attributes" and twin is not None and twin is not entry:
            lists.setdefault(twin.name, _attribute_rows(twin))  # it may be on another page
        first = min(lists, key=lambda name: _words(_changed(items, lists[name])), default="")
        own = _changed(items, lists.get(first, {}))
        shared = _changed(items, own)
        if _words(shared) < LONG_ITEMS:
            own, shared = items, {}
        lists[entry.name] = own
        if not shared:
            return _list(own)
        names = ", ".join(f"`{name}`" for name in shared)
        link = _link(first.removeprefix("ciphermq."), first, self._topic)
        return f"{_list(own)}\n- {names}: As in {link}.".strip()


def _list(items: dict[str, str]) -> str:
    return "\n".join(f"- `{name}`: {text}" for name, text in items.items())


def _attribute_rows(entry: Entry) -> dict[str, str]:
    """Return the texts of a class's attributes and properties, except the internal ones."""
    attributes = entry.doc.items.get("Attributes", {})
    rows = {name: text for name, text in attributes.items() if not text.startswith(INTERNAL)}
    properties = (each for each in entry.members() if each.is_property and not each.doc.internal)
    return rows | {each.short_name: _property(each) for each in properties}


def _common_errors(methods: Sequence[Entry]) -> dict[str, str]:
    """Return the errors that many methods share, each with its most frequent reason."""
    counts = Counter(row for each in methods for row in each.doc.items.get("Raises", {}).items())
    return dict(row for row, count in reversed(counts.most_common()) if count >= MANY_METHODS)


def _words(items: dict[str, str]) -> int:
    return sum(len(text.split()) for text in items.values())


def _is_copy(method: Entry, twin: Entry) -> bool:
    """Whether a method has its twin's signature and text, except that it may be blocking."""
    signature = _signature(twin)
    if ".sync." in method.name:
        signature = signature.removeprefix("async ")
    same_call = "".join(_signature(method).split()) == "".join(signature.split())
    return same_call and not _difference(method.doc, twin.doc)


def _missing_arguments(entry: Entry, twin: Entry) -> list[str]:
    """Return the twin's documented arguments that `entry` doesn't take, in backticks."""
    own = entry.doc.items.get("Args", {})
    if "**options" in own:
        return []
    return [f"`{name}`" for name in twin.doc.items.get("Args", {}) if name not in own]


def _twin_name(name: str) -> str:
    """Return the name of the entry of which `name` is the blocking or the async twin."""
    return name.replace(".sync.", ".").replace(".asyncio.", ".").removesuffix("_async")


def _difference(doc: Docstring, twin: Docstring) -> Docstring:
    """Return the paragraphs and items of `doc` that `twin` doesn't have."""
    paragraphs = [each for each in doc.paragraphs if each not in twin.paragraphs]
    items = {name: _changed(rows, twin.items.get(name, {})) for name, rows in doc.items.items()}
    texts = _changed(doc.texts, twin.texts)
    return Docstring(paragraphs, items, texts)


def _changed(texts: dict[str, str], others: dict[str, str]) -> dict[str, str]:
    return {name: text for name, text in texts.items() if others.get(name) != text}


def _is_alias(entry: Entry) -> bool:
    return bool(entry.short_name != entry.value.__name__)


def _property(entry: Entry) -> str:
    if _is_alias(entry):
        return f"Another name for `{entry.value.__name__}`."
    errors = entry.doc.items.get("Raises", {}).items()
    raises = (f"Raises `{name}` if {text[0].lower()}{text[1:]}" for name, text in errors)
    return " ".join([*entry.doc.paragraphs, *raises])


def _link(text: str, name: str, here: Topic | None = None) -> str:
    """A link to the heading `name` from the page `here`, by default from the index."""
    topic = topic_of(re.sub(r"(\.[A-Z]\w*)\.\w+$", r"\1", name))  # a method is beside its class
    return f"[`{text}`]({'' if topic is here else topic.file}#{anchor_of(name)})"


def anchor_of(name: str) -> str:
    """The fragment that leads to the heading of `name`."""
    return re.sub(r"[.()]", "", HEADINGS.get(name, name)).replace(" ", "-").lower()


def _arguments(entry: Entry) -> list[str]:
    """The parameters as the source declares them, with the values of their defaults."""
    arguments = []
    starred = False
    for each in entry.parameters:
        if each.kind is each.KEYWORD_ONLY and not starred:
            arguments.append("*")
        starred |= each.kind in (each.KEYWORD_ONLY, each.VAR_POSITIONAL)
        text = f"{spelt(each)}: {_annotation(each.annotation)}"
        arguments.append(text if each.default is each.empty else f"{text} = {_value(each.default)}")
    return arguments


def _signature(entry: Entry, arguments: list[str] | None = None) -> str:
    """The call with its result's type, and by default with all its arguments."""
    arguments = arguments or _arguments(entry)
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
