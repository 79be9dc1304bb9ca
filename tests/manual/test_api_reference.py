"""Every public name has a docstring that is its reference, and that fits its signature."""

from __future__ import annotations

import builtins
import inspect
import re
from collections.abc import Iterator
from importlib import import_module

import pytest

import zmq
from ciphermq import errors
from docs.api_reference import (
    MODULES,
    TOPICS,
    Entry,
    anchor_of,
    api_pages,
    entries,
    spelt,
    topic_of,
)

POINTER = re.compile(r"^(See|As|The same)\b|top of this module|\bsee `|\b[Rr]aises as\b")


def everything() -> dict[str, Entry]:
    found = {"ciphermq.errors.refusal": Entry("ciphermq.errors.refusal", errors.refusal)}
    for module_name in MODULES:
        for entry in entries(module_name):
            found |= {each.name: each for each in (entry, *entry.members())}
    return found


ENTRIES = everything()


def faults(entry: Entry) -> Iterator[str]:
    doc, text = entry.doc, entry.value.__doc__ or ""
    if not doc.paragraphs:
        yield "no docstring"
        return
    if doc.internal:  # the reference leaves it out
        return
    if "\n" in text.strip().partition("\n\n")[0] and not entry.is_property:
        yield "a summary of more than one line"
    if any(POINTER.search(paragraph) for paragraph in doc.paragraphs):
        yield "a pointer instead of the text"
    if list(doc.items.get("Args", ())) != [spelt(each) for each in entry.parameters]:
        yield "Args differ from the signature"
    if not all(meaning for items in doc.items.values() for meaning in items.values()):
        yield "an item without a text"
    for name in doc.items.get("Raises", ()):
        if not is_exception(name):
            yield f"Raises names the unknown {name}"
    if inspect.isclass(entry.value):
        yield from faults_of_attributes(entry)
    elif not entry.is_property:
        yield from faults_of_call(entry)


def is_exception(name: str) -> bool:
    known = {**vars(builtins), **vars(errors), "zmq.ZMQError": zmq.ZMQError}
    return inspect.isclass(known.get(name)) and issubclass(known[name], BaseException)


def faults_of_call(entry: Entry) -> Iterator[str]:
    function, texts = inspect.unwrap(entry.value), entry.doc.texts
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        expected = {"Yields"}
    else:
        expected = set() if function.__annotations__["return"] == "None" else {"Returns"}
    if texts.keys() & {"Returns", "Yields"} != expected:
        yield "Returns or Yields doesn't fit the signature"
    is_async = inspect.iscoroutinefunction(inspect.unwrap(function)) or inspect.isasyncgenfunction(
        function
    )
    if is_async and "Cancellation" not in texts:
        yield "no Cancellation"


def faults_of_attributes(entry: Entry) -> Iterator[str]:
    items = entry.doc.items
    fields = entry.attributes().keys() - {each.short_name for each in entry.members()}
    for name in sorted(fields - {*items.get("Attributes", ()), *items.get("Args", ())}):
        yield f"the field {name} is not explained"
    assigned = {
        name
        for base in entry.value.__mro__
        for name in getattr(
            getattr(inspect.unwrap(base.__init__), "__code__", None), "co_names", ()
        )
    }
    for name in sorted(items.get("Attributes", {}).keys() - fields - assigned):
        yield f"Attributes names the unknown {name}"


@pytest.mark.parametrize("module_name", [*MODULES, "ciphermq.errors"])
def test_every_docstring_is_a_reference(module_name: str) -> None:
    own = [
        entry
        for name, entry in ENTRIES.items()
        if re.fullmatch(rf"{re.escape(module_name)}(\.[A-Z]\w*)?\.\w+", name)
    ]
    assert own
    assert [f"{entry.name}: {fault}" for entry in own for fault in faults(entry)] == []


def test_the_checks_find_each_fault() -> None:
    async def wrong(queue: str, *, limit: int) -> int:
        """See `Client.receiver`.

        Args:
            queue:
            timeout: Renamed.

        Raises:
            QueueEmpty: There is no such class.
        """
        return limit

    class Wrong:
        """A class.

        Attributes:
            gone: Removed.
        """

        __module__ = "ciphermq.wrong"
        __slots__ = ("new",)

        def silent(self) -> None:
            pass

    assert list(faults(Entry("wrong", wrong))) == [
        "a pointer instead of the text",
        "Args differ from the signature",
        "an item without a text",
        "Raises names the unknown QueueEmpty",
        "Returns or Yields doesn't fit the signature",
        "no Cancellation",
    ]
    cls = Entry("Wrong", Wrong)
    assert [fault for each in (cls, *cls.members()) for fault in faults(each)] == [
        "the field new is not explained",
        "Attributes names the unknown gone",
        "no docstring",
    ]


def test_an_internal_member_needs_no_sections() -> None:
    async def internal(queue: str) -> int:
        """Internal: count a queue's messages."""
        return len(queue)

    assert list(faults(Entry("internal", internal))) == []


def test_blocking_and_async_twins_name_the_same_errors() -> None:
    twins = {
        name: (entry, ENTRIES[name.replace(".sync.", ".")])
        for name, entry in ENTRIES.items()
        if ".sync." in name and name.replace(".sync.", ".") in ENTRIES
    }
    assert "ciphermq.sync.Sender.send" in twins
    assert [
        name
        for name, (blocking, other) in twins.items()
        if list(blocking.doc.items.get("Raises", ())) != list(other.doc.items.get("Raises", ()))
    ] == []


def test_members_that_a_docstring_names_exist() -> None:
    classes = {each.short_name: each for each in reversed(ENTRIES.values())}
    named = {
        (cls, member)
        for entry in ENTRIES.values()
        for cls, member in re.findall(
            r"`(?:ciphermq\.)?([A-Z]\w+)\.([a-z]\w*)`", entry.value.__doc__
        )
    }
    assert ("Client", "receiver") in named
    assert {
        (cls, member)
        for cls, member in named
        if not hasattr(classes[cls].value, member)
        and member not in classes[cls].doc.items.get("Attributes", ())
    } == set()


def test_each_exported_name_is_on_one_page() -> None:
    text = "".join(api_pages().values())
    for module_name in MODULES:
        for name in import_module(module_name).__all__:
            value, path = getattr(import_module(module_name), name), f"{module_name}.{name}"
            if callable(value) and name not in vars(errors):
                assert text.count(f"\n## {path}\n") + text.count(f"\n- `{path}` is ") == 1, path
    assert " at 0x" not in text, "a default whose text differs from run to run"


def test_the_topics_name_only_what_exists() -> None:
    assert {name for topic in TOPICS for name in topic.names} == {
        entry.short_name for entry in entries("ciphermq")
    }
    with pytest.raises(LookupError, match=r"ciphermq\.New .* TOPICS"):
        topic_of("ciphermq.New")


def sections_by_anchor() -> dict[str, str]:
    parts = re.split(r"^#+ (.+)\n", "".join(api_pages().values()), flags=re.MULTILINE)
    return dict(zip(map(anchor_of, parts[1::2]), parts[2::2], strict=True))


@pytest.mark.extended
def test_each_text_of_a_method_is_in_its_section_or_at_most_two_links_away() -> None:
    sections = sections_by_anchor()
    methods = [
        method
        for name, owner in ENTRIES.items()
        if anchor_of(name) in sections
        for method in owner.members()
        if not (method.is_property or method.doc.internal)
    ]
    assert len(methods) > 200
    for method in methods:
        anchor = anchor_of(method.name)
        if anchor not in sections:  # its class links to an equal method
            of_class = sections[anchor_of(method.name.rpartition(".")[0])]
            (anchor,) = re.findall(rf"\[`{method.short_name}`\]\(\S*#([\w-]+)\)", of_class)
        text = sections[anchor]
        for _ in range(2):
            text += "".join(sections[each] for each in re.findall(r"#(ciphermq\w+)\)", text))
        doc = method.doc
        rows = [f"`{name}`: {row}" for items in doc.items.values() for name, row in items.items()]
        wanted = [*doc.paragraphs, *doc.texts.values(), *rows]
        assert [each for each in wanted if each not in text] == [], method.name
