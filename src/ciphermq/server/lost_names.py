"""After a loss of data, reserves the names of former queues and exchanges for their owners.

An empty broker would give each name to the first client that declares it, and would tell senders
that their receivers don't exist. So for `RECOVERY_PERIOD` the broker expects (*awaits*) the names
on its last saved list to be declared again (`ciphermq.server.storage.names`). Such a name may be
declared only by its former owner, an administrator, or a client with an access rule for it. An
inbox comes back only when its key record is registered again. Meanwhile, a client that uses one of
the missing queues or exchanges gets `Unavailable`, which clients of every version retry.

The list may be lost, too. The broker then has two weaker protections. It reserves the names that
the access rules mention. And when a client registers its key record, the broker deletes any plain
queue that has taken the name of that client's inbox.
"""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final, Literal

from ciphermq._common import limits
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.audit.trail import AuditTrail
from ciphermq.errors import AccessRefused, NotFound, Refused, Unavailable, Unroutable
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.envelope import Header
from ciphermq.protocol.ids import DEAD_PREFIX, group_owner, receipt_queue_owner, reply_queue_owner
from ciphermq.protocol.payload import parse_queue
from ciphermq.server.access.policy import Access
from ciphermq.server.engine.interface import Engine
from ciphermq.server.storage.names import RECOVERY, NameList, read_names, write_names

RECOVERY_PERIOD: Final = 30 * limits.DAY  # limit
"""How long a broker that has lost its data reserves the names of its former queues and exchanges
for their owners.

The key record of a group of clients is valid for the same time, so the group's owner has to connect
within this period anyway.
"""

UNKNOWN_NAME_WAIT: Final = 3600  # limit
"""A broker that has lost both its data and its list of queues and exchanges can't tell which names
will come back. For this many seconds, it tells clients to retry whenever a queue or exchange is
missing.

Afterwards a mistyped name gets its usual error again.
"""

_COMPARE_INTERVAL: Final = 10.0
"""Seconds between regular updates of the saved list of queues and exchanges. The regular updates
add what other servers of a cluster have declared.
"""
_PAUSE_FACTOR: Final = 20
"""After each update of the saved list of queues and exchanges, pause for this multiple of the time
that building the list took. So the updates use little of the event loop's time.
"""

Kind = Literal["queue", "exchange"]

_log = get_logger("server")


def store_id_of(*parts: str, loss: str = "") -> str:
    """Return the store id for the ids of a catalog and a journal, and of their last `loss`."""
    return sha256(" ".join(("store", *parts)).encode()).hexdigest()[:32] + (loss and f"+{loss}")


class LostNames:
    """Tracks which queues and exchanges must be declared again after a loss of data.

    It also saves the list of all names, in case of a future loss.
    """

    def __init__(
        self, engine: Engine, access: Access, audit: AuditTrail, now_ms: Callable[[], int]
    ) -> None:
        self._engine = engine
        self._access = access
        self._audit = audit
        self._now_ms = now_ms
        self.store_id = ""
        """The id by which clients recognise the broker's stored data. A change tells them that data
        was lost. The id changes when all queues or all key records are lost, and when `note_loss`
        is called.
        """
        self._suffix = ""
        self.has_group: Callable[[str], bool] = lambda _: False
        """Whether the broker has a group's key record; set by the key directory."""
        self._awaited: NameList | None = None
        self._inboxes_of: defaultdict[str, list[str]] = defaultdict(list)
        """For each owner, the names of its inboxes that are or were awaited."""
        self._path = Path()
        self._changed = asyncio.Event()

    def start(self, directory: Path, *parts: str) -> None:
        """Compute `store_id`, and load the list of names that are reserved after a loss of data.

        `directory` is the data directory. `parts` are the ids of the catalog and the journal.
        """
        self.store_id = store_id_of(*parts) + self._suffix
        self._path = directory / RECOVERY
        self._awaited = read_names(self._path)
        if (awaited := self._recovery()) is not None:
            awaited.since_ms = awaited.since_ms or self._now_ms()
            self._forget_existing(awaited)
            for name, owner in awaited.inboxes.items():
                self._inboxes_of[owner].append(name)
            _log.info(
                "the broker has lost data: it reserves the former names until clients declare them",
                names=self.count if awaited.complete else "unknown",
                store_id=self.store_id,
            )

    async def adopt_id(self, look_up: Callable[[str], Awaitable[str]]) -> None:
        """Replace `store_id` by `look_up`'s result for it: the id from before a move of engines."""
        own = self.store_id
        reported = await look_up(own)
        has_new_loss = self.store_id != own
        self.store_id = reported.partition("+")[0] + self._suffix if has_new_loss else reported

    def note_loss(self, loss_id: str) -> None:
        """Change `store_id`, which tells clients that queues have lost messages.

        `loss_id` identifies the loss. It is appended to the id after a ``+``, in place of any
        earlier one.
        """
        self._suffix = f"+{loss_id}" if loss_id else ""
        self.store_id = self.store_id.partition("+")[0] + self._suffix

    def _recovery(self, seconds: int = RECOVERY_PERIOD) -> NameList | None:
        """Return the names that are reserved after a loss of data, or None if there was no loss.

        The result is also None once the broker has been recovering for `seconds`.
        """
        awaited = self._awaited
        if awaited is None or not awaited.since_ms:
            return awaited
        return awaited if self._now_ms() - awaited.since_ms < seconds * 1000 else None

    @property
    def recovering(self) -> bool:
        """Whether the broker has lost data within `RECOVERY_PERIOD`."""
        return self._recovery() is not None

    @property
    def count(self) -> int:
        """How many lost inboxes, queues and exchanges have not been created again."""
        awaited = self._recovery() or NameList()
        return len(awaited.inboxes) + len(awaited.queues) + len(awaited.exchanges)

    def _exists(self, kind: Kind, name: str) -> bool:
        found = self._engine.queue(name) if kind == "queue" else self._engine.exchange(name)
        return found is not None

    def note(self, kind: Kind, name: str) -> None:
        """Note that a queue or an exchange was made or deleted."""
        if kind == "queue" and _is_short_lived(name):
            return
        self._changed.set()
        if (awaited := self._awaited) is not None:
            for names in (
                (awaited.inboxes, awaited.queues) if kind == "queue" else (awaited.exchanges,)
            ):
                names.pop(name, None)

    # --- reserving ------------------------------------------------------------------------------

    def check_declare(self, client: str, kind: Kind, name: str) -> None:
        """Raise `AccessRefused` if a name is reserved for another client after a loss of data.

        The caller has already checked the client's rights. So if the client has access rules, one
        of them allows this declaration.
        """
        awaited, access = self._recovery(), self._access
        if awaited is None or self._exists(kind, name):
            return
        owner = (awaited.queues if kind == "queue" else awaited.exchanges).get(name)
        if kind == "queue" and (name in awaited.inboxes or (not owner and access.is_named(name))):
            raise AccessRefused(
                f"{name!r} can't be declared: it is the inbox of that client, or the queue of that "
                "group, which has not connected since the broker lost its data"
            )
        if client == owner or access.is_administrator(client) or access.has_rules(client):
            return
        # `has_rules` ignores rules that set `keep_ownership`. Such a rule may still allow this
        # declaration, so check for that separately.
        if access.has_rule_to_declare(client, kind, name):
            return
        if owner is not None:
            raise AccessRefused(
                f"{client!r} may not declare {kind} {name!r}: it belonged to "
                f"{repr(owner) if owner else 'an administrator'} before the broker lost its data, "
                "and stays reserved. Have its owner or an administrator declare it"
            )
        if access.has_object(kind, name) and not name.startswith(f"{client}/"):
            raise AccessRefused(
                f"{client!r} may not declare {kind} {name!r}: the access rules name it, and the "
                "broker has lost its data. Have an administrator declare it, or add a rule that "
                "lets this client configure it"
            )

    async def make_way(self, name: str) -> None:
        """Free `name` for the inbox of a client or group, by deleting any ordinary queue so named.

        After a loss of data, the broker normally reserves the names of former inboxes, using a
        saved list of names. If that list was lost too, another client may have declared an ordinary
        queue with an inbox's name. This method does nothing in any other situation.
        """
        awaited, info = self._recovery(), self._engine.queue(name)
        if awaited is None or awaited.complete or info is None or info.spec.inbox:
            return
        # Reserve the name for its rightful owner, or another client could declare it again at once.
        owner = awaited.inboxes[name] = group_owner(name) or name
        self._inboxes_of[owner].append(name)
        for queue in (DEAD_PREFIX + name, name):
            with suppress(NotFound):
                await self._engine.delete_queue(queue)
        fields = {"queue": name, "owner": info.spec.owner}
        _log.warning("a queue had taken an inbox's name, and was deleted", **fields)
        self._audit.note("queue with an inbox's name deleted", **fields)

    def awaits_records_of(self, client: str) -> bool:
        """Whether a loss of data requires the client to register its key records again.

        That covers the client's own record, and the records of the groups that it owns.
        """
        awaited = self._recovery()
        if awaited is None:
            return False
        if not awaited.complete and not self._has_inbox(client):
            return True
        return any(name in awaited.inboxes for name in self._inboxes_of.get(client, ()))

    def _has_inbox(self, name: str) -> bool:
        """Whether the client or group has its queue and, for a group, also its record.

        A group's queue is created before its record is stored, and has no members until then.
        """
        info = self._engine.queue(name)
        return info is not None and info.spec.inbox and ("/" not in name or self.has_group(name))

    # --- waiting --------------------------------------------------------------------------------

    def deferred(self, client: str, wanted: Header | frames.Request, error: Refused) -> Refused:
        """Return the error to send for a refused request, while the broker recovers from a loss.

        If `error` was caused by a lost queue or exchange that is expected to come back, the result
        is `Unavailable`, so that the client retries. Otherwise it is `error`.
        """
        awaited = self._recovery()
        if awaited is None or not isinstance(error, NotFound | Unroutable | AccessRefused):
            return error
        for kind, name, inbox in _needs(wanted):
            info = self._engine.queue(name) if kind == "queue" else None
            # An inbox is created before its key record is stored. So even if the inbox exists, a
            # request that needs the record may have to wait.
            if info is not None and info.spec.inbox:
                waits = isinstance(wanted, frames.KeyGet) or not self._has_inbox(name)
            elif inbox or not self._exists(kind, name):
                waits = self._should_wait(awaited, client, kind, name)
            else:
                waits = False
            if waits:
                return Unavailable(
                    f"the broker has lost its data, and waits for {kind} "
                    f"{name[: limits.MAX_NAME]!r} to be registered or declared again"
                )
        return error

    def _should_wait(self, awaited: NameList, client: str, kind: Kind, name: str) -> bool:
        """Whether `client` should wait for a missing queue or exchange to be declared again.

        The client never waits for a queue or exchange that it must declare itself.
        """
        if kind == "queue" and name in awaited.inboxes:
            return True
        owner = (awaited.queues if kind == "queue" else awaited.exchanges).get(name)
        if owner is not None:
            return owner != client
        if awaited.complete or self._recovery(UNKNOWN_NAME_WAIT) is None:
            return False
        return not (_is_short_lived(name) or receipt_queue_owner(name))

    # --- the list -------------------------------------------------------------------------------

    async def keep_list(self, paths: Sequence[Path]) -> None:
        """Keep two lists of queue and exchange names up to date on the disk, until cancelled.

        The list of all names is written to one of `paths`. After a loss of data, the list of names
        that are still reserved is written to the data directory.
        """
        loop = asyncio.get_running_loop()
        written: list[NameList | None] = [None, None]
        starting, failed = True, False
        while True:
            self._changed.clear()
            began = loop.time()
            files = ((paths, self.all_names()), ([self._path], _copy(self._recovery())))
            pause = (loop.time() - began) * _PAUSE_FACTOR
            for index, (places, names) in enumerate(files):
                try:
                    # At the broker's start, write the lists without a thread, so that they exist
                    # even if the broker stops at once.
                    if names is not None and starting:
                        write_names(places, names)
                    elif names is not None and names != written[index]:
                        await in_thread(write_names, places, names)
                    written[index] = names
                except OSError as error:
                    # Warn only once, and not at all if the directories are read-only or missing.
                    # That warning would be a duplicate: the broker already warns at its start if it
                    # can write to none of these directories (see `storage.marker`).
                    if not failed and error.errno not in (errno.EROFS, errno.EACCES, errno.ENOENT):
                        _log.warning(
                            "the list of queues and exchanges can't be written", reason=str(error)
                        )
                        failed = True
            starting = False
            await asyncio.sleep(pause)
            with suppress(TimeoutError):
                async with asyncio.timeout(_COMPARE_INTERVAL):
                    await self._changed.wait()

    def all_names(self) -> NameList:
        """Return the queues and exchanges that exist, and the lost ones that are reserved."""
        if (awaited := self._recovery()) is not None:
            # Another server may have declared some of the lost names again.
            self._forget_existing(awaited)
        names = _copy(awaited) or NameList(complete=True)
        names.since_ms = 0
        for spec in (info.spec for info in self._engine.queues()):
            if not _is_short_lived(spec.name):
                (names.inboxes if spec.inbox else names.queues)[spec.name] = spec.owner
        names.exchanges |= {each.name: each.owner for each in self._engine.exchanges()}
        return names

    def _forget_existing(self, awaited: NameList) -> None:
        for name in list(filter(self._has_inbox, awaited.inboxes)):
            del awaited.inboxes[name]
        for name in [each for each in awaited.queues if self._exists("queue", each)]:
            del awaited.queues[name]
        for name in [each for each in awaited.exchanges if self._exists("exchange", each)]:
            del awaited.exchanges[name]


def _copy(names: NameList | None) -> NameList | None:
    if names is None:
        return None
    lists = (dict(names.inboxes), dict(names.queues), dict(names.exchanges))
    return NameList(names.complete, *lists, since_ms=names.since_ms)


def _is_short_lived(queue: str) -> bool:
    """Whether a queue is created on demand: for dead letters, replies or a payload's chunks.

    Such a name needs no reservation, because no other client can declare it.
    """
    return bool(queue.startswith(DEAD_PREFIX) or reply_queue_owner(queue) or parse_queue(queue))


def _needs(wanted: Header | frames.Request) -> Iterator[tuple[Kind, str, bool]]:
    """Yield ``(kind, name, is an inbox)`` for each queue or exchange that a request needs."""
    match wanted:
        case Header():
            receivers = tuple(each.client for each in wanted.receivers)
            yield from _route(wanted.exchange, wanted.routing_key, receivers)
        case frames.Declare(route=frames.MessageRoute() as route):
            yield from _route(route.exchange, route.routing_key, route.receivers)
        case frames.Declare(queue=dict(members)):
            if isinstance(exchange := members.get("dead_letter_exchange"), str):
                yield from _route(exchange, str(members.get("dead_letter_key") or ""), ())
        case frames.KeyGet(awaited=True):
            yield "queue", wanted.client, True
        case frames.Consume() | frames.Fetch() | frames.Update():
            yield "queue", wanted.queue, False
        case frames.Bind() if wanted.exchange:
            yield "exchange", wanted.exchange, False
            yield "queue", wanted.queue, False


def _route(exchange: str, key: str, receivers: tuple[str, ...]) -> Iterator[tuple[Kind, str, bool]]:
    if exchange:
        yield "exchange", exchange, False
    elif key:
        yield "queue", key, False
    else:
        yield from (("queue", name, True) for name in receivers)
