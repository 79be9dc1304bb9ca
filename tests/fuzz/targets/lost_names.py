"""``recovery.json``: the names that a broker awaits after a loss. No content may stop it."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec

from ciphermq.audit.trail import NoTrail
from ciphermq.errors import AccessRefused, NotFound
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.lost_names import LostNames
from ciphermq.server.storage.names import RECOVERY, NameList, read_names, write_names
from fuzz.outcome import no_refusal
from support.security.sealing import NOW_MS

COVERS = ("ciphermq.server.lost_names", "ciphermq.server.storage.names")
MUTATIONS = 60

_EMPTY_BROKER = SimpleNamespace(queue={}.get, exchange={}.get, queues=list, exchanges=list)
_NO_RULES = SimpleNamespace(
    **dict.fromkeys(
        ("is_named", "is_administrator", "has_rules", "has_rule_to_declare", "has_object"),
        lambda *_: False,
    )
)


def run(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as folder, mock.patch("os.fsync"), no_refusal():
        path = Path(folder, RECOVERY)
        path.write_bytes(data)
        lost = LostNames(_EMPTY_BROKER, _NO_RULES, NoTrail(), lambda: NOW_MS)
        lost.start(path.parent)
        names = lost.all_names()
        lost.awaits_records_of("alice")
        for name in (*names.inboxes, *names.queues, *names.exchanges):
            lost.deferred("alice", frames.Bind(1, name, name, ""), NotFound("missing"))
            with suppress(AccessRefused):
                lost.check_declare("alice", "queue", name)
                assert name not in names.inboxes
                assert names.queues.get(name, "alice") == "alice"
        write_names([path], names)
        assert read_names(path) == names


def seeds() -> Iterator[bytes]:
    inboxes, queues = {"bob": "bob", "bob/team": "bob"}, {"orders": "alice", "audit": ""}
    for complete in (False, True):
        yield msgspec.json.encode(NameList(complete, inboxes, queues, {"news": "bob"}, NOW_MS))
