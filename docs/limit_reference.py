"""Collects the fixed limits from the modules that define them, for the generated reference.

A limit is a public, annotated number at the top level of a module, followed by a docstring that
gives its reason. Every such number in a `limits.py` is a limit. In other modules its name must
match `LIMIT_NAME`, or its line end with ``# limit``. That leaves out protocol constants such as
reply codes.

A limit is a duration in seconds if it is a float or a multiple of `DAY`, and a size in bytes if it
is a multiple of `KIB` or `MIB`. Any other duration or size must be listed in `OTHER_DURATIONS` or
`OTHER_SIZES`, or the page prints it as a bare number.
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

OTHER_DURATIONS = {
    "AMQP_KEY_LIFETIME",
    "AMQP_KEY_RENEWAL",
    "AMQP_KEY_SPAN",
    "CLOCK_SKEW",
    "HEARTBEAT",
    "KEEPALIVE_IDLE",
    "KEEPALIVE_INTERVAL",
    "MOVE_HEARTBEAT",
    "READ_TIMEOUT",
    "RENEWAL_OVERDUE",
    "REPLY_QUEUE_UNUSED",
    "TRANSIENT_REPLY_WAIT",
    "UNKNOWN_NAME_WAIT",
}
OTHER_SIZES = {
    "AMQP_HANDSHAKE_FRAME",
    "MAX_GROUP_FILE",
    "MAX_HELLO",
    "MAX_HOP_SIZE",
    "MAX_PAYLOAD",
    "MAX_PIN",
    "MAX_PROXY_NAME",
    "MAX_QUEUE_BYTES",
    "MAX_REQUEST",
    "MAX_SEALED",
    "MAX_SIGNATURE",
    "MAX_SIZE",
    "MAX_TOKEN_KEY_ID",
    "PROXY_HANDSHAKE_BYTES",
    "SEND_BATCH",
}

SECONDS_IN = {"day": 86_400, "hour": 3600, "minute": 60, "second": 1}
BYTES_IN = {"TiB": 2**40, "GiB": 2**30, "MiB": 2**20, "KiB": 2**10, "bytes": 1}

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
    value_with_unit: str
    reason: str


def format_duration(seconds: float) -> str:
    """Return a duration in the largest unit that divides it, such as "90 seconds" or "1 hour"."""
    for unit, length in SECONDS_IN.items():
        count, rest = divmod(seconds, length)
        if count and not rest:
            return f"{count:,.0f} {unit}{'' if count == 1 else 's'}"
    return f"{seconds * 1000:,g} ms"


def format_size(size: float) -> str:
    """Return a size in the largest unit that divides it, so that no limit is rounded."""
    unit = next(unit for unit, length in BYTES_IN.items() if size % length == 0)
    return f"{size // BYTES_IN[unit]:,.0f} {unit}"


def _with_unit(name: str, value: float, definition: ast.AnnAssign) -> str:
    words = set(re.findall(r"\w+", ast.unparse(definition)))
    if name.endswith("_DAYS"):
        return format_duration(value * SECONDS_IN["day"])
    if words & {"KIB", "MIB"} or name in OTHER_SIZES:
        return format_size(value)
    if isinstance(value, float) or "DAY" in words or name in OTHER_DURATIONS:
        return format_duration(value)
    return f"{value:,}"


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
        value_with_unit = _with_unit(name, value, node)
        yield Limit(section, module, name, value, value_with_unit, " ".join(reason.split()))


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
    ]
    for title, rows in sorted(sections.items(), key=lambda each: each[0] != "Service"):
        page += ["", f"## {title}", "", "| limit | value | why |", "| --- | --- | --- |"]
        page += [f"| `{row.name}` | {row.value_with_unit} | {row.reason} |" for row in rows]
    return "\n".join(page) + "\n"
