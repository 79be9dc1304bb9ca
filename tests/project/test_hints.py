"""Every command that a message suggests can be pasted into a shell."""

from __future__ import annotations

import ast
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq._common import hints
from ciphermq._common.escaping import printable

SOURCES = sorted(Path(hints.__file__).parents[1].rglob("*.py"))
BEFORE_AN_ARGUMENT = re.compile(
    r"(?:`|: |\(|  )(?:ciphermq|chmod|chown|openssl|kubectl|rabbitmqctl) [^`\n,;:()]* \Z"
)
PATH = re.compile(r"path|file|director|folder|home|config|where|base\b", re.IGNORECASE)


def unquoted_paths(source: str) -> Iterator[str]:
    """Yield the expressions that look like a path, and stand unquoted in a suggested command."""
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.JoinedStr):
            continue
        text = ""
        for part in node.values:
            if isinstance(part, ast.Constant):
                text += part.value
                continue
            if BEFORE_AN_ARGUMENT.search(text):
                expression = ast.unparse(part.value)
                if PATH.search(expression) and not expression.startswith("shell_words("):
                    yield expression
            text += "VALUE"


def test_a_shell_reads_each_word_as_it_was_given() -> None:
    words = [Path("my q/it's"), "$(echo no)", "", "a;b", "*", "#", "Grüße", 7]
    command = hints.shell_words("printf", "%s\\n", *words)
    printed = subprocess.check_output(["/bin/sh", "-c", command], encoding="utf-8")
    assert printed.splitlines() == [str(word) for word in words]


@pytest.mark.parametrize(
    "word",
    ["my\xa0orders", "-9\u202fAM 100%", "a\u200cb\\n", "it's\t$(echo no)\"`", "a\nb", "caf\udce9"],
    ids=ascii,
)
def test_a_word_with_unprintable_characters_survives_a_messages_escaping(word: str) -> None:
    command = printable(hints.shell_words("printf", "%s", word))
    assert subprocess.check_output(["/bin/sh", "-c", command]) == os.fsencode(word)


@pytest.mark.long
def test_suggested_commands_quote_their_paths_with_the_one_builder() -> None:
    assert list(unquoted_paths('f"run `ciphermq journal repair {path}`"')) == ["path"]
    faults = []
    for file in SOURCES:
        source = file.read_text()
        if re.search("(ciphermq|chmod|chown|openssl|ctl) ", source):
            faults += [(file, each) for each in unquoted_paths(source)]
        if file.name != "terminals.py":  # that is how `hints` quotes on each system
            faults += [(file, each) for each in re.findall(r"shlex\.(?:quote|join)", source)]
    assert faults == []
