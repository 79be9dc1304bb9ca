"""The pages on upgrading and on stored formats have the present versions."""

from __future__ import annotations

import re
import tomllib

import pytest

from ciphermq import __version__
from ciphermq.amqp import format as amqp_format
from ciphermq.cli.broker import archive
from ciphermq.cli.main import run
from ciphermq.client.inbox import sqlite_tables as inbox_tables
from ciphermq.client.outbox.sqlite import sqlite_tables as outbox_tables
from ciphermq.protocol import envelope, grouprecord, keyrecord
from ciphermq.server.catalog import postgres_schema, sqlite_schema
from ciphermq.server.journal import format as journal_format
from support.released import RELEASES
from support.user.pages import DOCS, ROOT, section

PAGE = DOCS / "operations/upgrading.md"
FORMATS = DOCS / "internals/stored-formats.md"


def releases() -> list[tuple[str, str]]:
    """The version and the commit of each earlier release, oldest first."""
    return re.findall(r"^\| (\S+) \| `([0-9a-f]{7,})` \|", section(PAGE, "Releases"), re.MULTILINE)


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("sealed batch", envelope.FORMAT_VERSION),
        ("key record", keyrecord.BODY_VERSION),
        ("group record", grouprecord.BODY_VERSION),
        ("sealed AMQP message", amqp_format.VERSION),
        ("journal segment", journal_format.VERSION),
        ("catalog in SQLite", sqlite_schema.VERSION),
        ("catalog in PostgreSQL", postgres_schema.VERSION),
        ("backup", archive.FORMAT),
        ("Inbox", len(inbox_tables.SCHEMA)),
        ("Outbox", len(outbox_tables.SCHEMA)),
    ],
)
def test_the_present_version_of_a_format_has_its_commit(name: str, version: int) -> None:
    row = rf"^\| \[?{name}\b[^|]* \| {version} \| `[0-9a-f]{{8}}` \|"
    assert re.search(row, FORMATS.read_text(), re.MULTILINE)


def test_the_command_prints_the_version_of_the_table(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--version"]) == 0
    assert capsys.readouterr().out == f"ciphermq {__version__}\n"
    assert f"| this one | `ciphermq {__version__}` |" in section(PAGE, "Releases")


def test_the_suite_knows_each_release_of_the_table() -> None:
    assert tuple(commit for _, commit in releases()) == RELEASES


def test_the_package_is_built_with_the_version_that_it_reports() -> None:
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == __version__


def test_other_written_pages_name_no_old_release() -> None:
    # The reference is generated from docstrings, and names the version of each measurement.
    exempt = {*DOCS.glob("reference/*.md"), PAGE, FORMATS}
    # These pages name the releases that had a vulnerability, or from which an upgrade needs a step.
    exempt |= {ROOT / "SECURITY.md", DOCS / "security/advisories.md", ROOT / "CHANGELOG.md"}
    pages = {*ROOT.glob("*.md"), *DOCS.rglob("*.md")} - exempt
    names = [name for version, commit in releases() for name in (version, commit[:7])]
    assert names
    texts = {page: page.read_text() for page in pages}
    assert [(page.name, name) for page in pages for name in names if name in texts[page]] == []
