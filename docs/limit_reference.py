"""Collects the fixed limits from the modules that define them, for the generated reference.

A limit is a public, annotated number at the top level of a module, followed by a docstring that
gives its reason. Every such number in a `limits.py` is a limit. In other modules its name must
match `LIMIT_NAME`, or its line end with ``# limit``. That leaves out protocol constants such as
reply codes.
"""

from __future__ import annotations

import ast
import importlib
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import ciphermq

PACKAGE = Path(ciphermq.__file__).parent
LIMIT_NAME = re.compile(r"(MAX|AMQP|MOVE|PROXY|ZMQ)_\w+|[A-Z]\w*_TIMEOUT")
UNITS = {"KIB", "MIB", "DAY"}

SECTIONS = {
    "ciphermq.service": "Service",
    "ciphermq.proxy.migration": "Migrating a virtual host",
    "ciphermq.proxy": "The AMQP proxy",
    "ciphermq.zmq": "TLS over ZeroMQ",
    "ciphermq.v1": "CipherMQ 1.x",
    "ciphermq.amqp": "Sealed AMQP",
    "ciphermq.client": "The client",
    "ciphermq.cluster": "The cluster",
    "ciphermq.server": "The broker",
    "ciphermq.protocol.cmq2": "Frames and connections",
    "ciphermq.protocol": "The sealed batch",
    "ciphermq.crypto": "Key records and certificates",
    "ciphermq.transport": "Frames and connections",
    "ciphermq.tables": "Hash tables in mapped files",
    "ciphermq._common.audit": "The audit trail",
    "ciphermq._common.http": "Metrics, health checks and the page",
    "ciphermq": "Other limits",
}
"""The heading for a package's limits; the first match counts. The core's `_common/limits.py` has
its own headings."""


class Limit(NamedTuple):
    """One row of the reference. `reason` is empty if the source gives none."""

    section: str
    module: str
    name: str
    value: float
    reason: str


def _limits_in(path: Path) -> Iterator[Limit]:
    module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
    source = path.read_text(encoding="utf-8")
    lines = source.splitlines()
    section = next(title for name, title in SECTIONS.items() if module.startswith(f"{name}."))
    headings = [
        (number, line.strip("# -"))
        for number, line in enumerate(lines, 1)
        if module == "ciphermq._common.limits" and line.startswith("# ---")
    ]
    body = ast.parse(source).body
    for node, following in zip(body, [*body[1:], None], strict=False):
        if not isinstance(node, ast.AnnAssign) or (name := ast.unparse(node.target)) in UNITS:
            continue
        is_marked = lines[node.lineno - 1].endswith("# limit")
        if not (path.name == "limits.py" or is_marked or LIMIT_NAME.fullmatch(name)):
            continue
        value = getattr(importlib.import_module(module), name)
        if not isinstance(value, int | float):
            continue
        while headings and headings[0][0] < node.lineno:
            heading = headings.pop(0)[1]
            section = heading[:1].upper() + heading[1:]
        reason = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
        yield Limit(section, module, name, value, " ".join(reason.split()))


def collect() -> list[Limit]:
    """Return every limit of the package, those of the core's `_common/limits.py` first."""
    core = PACKAGE / "_common" / "limits.py"
    paths = sorted(PACKAGE.rglob("*.py"), key=lambda path: (path != core, path))
    return [limit for path in paths for limit in _limits_in(path)]


def limits_page(notice: str = "") -> str:
    """Return the page "Fixed limits", with `notice` below its title and a table for each part."""
    sections = defaultdict(list)
    for limit in collect():
        if limit.reason:
            sections[limit.section].append(limit)
    page = [
        f"# Fixed limits\n\n{notice}These limits are constants in the code.",
        "[The broker's settings](settings.md) lists those that you can change.",
        "Sizes are bytes, times are seconds.",
    ]
    for title, rows in sorted(sections.items(), key=lambda each: each[0] != "Service"):
        page += ["", f"## {title}", "", "| limit | value | why |", "| --- | --- | --- |"]
        page += [f"| `{row.name}` | {row.value:,} | {row.reason} |" for row in rows]
    return "\n".join(page) + "\n"
