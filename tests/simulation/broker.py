"""The broker's program: the real server, with its journal on the simulated disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from ciphermq._common.limits import KIB
from ciphermq.errors import BatchError, JournalFailed, LocalProtocolError, Unavailable
from ciphermq.protocol.cmq2.codec import encode
from ciphermq.protocol.cmq2.frames import AckFrame, DeliverFrame, Frame, PublishFrame, Return
from ciphermq.protocol.envelope import read_header
from ciphermq.server.catalog import AtRestKey, SqliteCatalog
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.engine.interface import Disk
from ciphermq.server.server import Server
from ciphermq.server.sessions.session import Session
from ciphermq.server.settings import ServerSettings, load_server_settings
from ciphermq.transport.frame_connection import FrameConnection, OnFrame
from ciphermq.transport.tls_connection import TlsConnection
from simulation.runtime.process import current
from simulation.world import World

_JOURNAL: Final = Path("/simulated/journal")
_RESERVE: Final = 512 * KIB
_COUNTED: Final = (
    *("checkpoints", "compaction_copied_batches", "compaction_dropped_segments"),
    *("duplicate_batches", "payloads_read", "redelivered_messages", "refused_no_space_batches"),
)
_SHOWN: Final = ("seq", "restart", "number", "request", "consumer", "tag", "queue", "code")


class BrokerProgram:
    """The broker through all its lives."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.reads_access_rules = False
        """Whether it takes and reloads them from its file. Otherwise it allows everything."""
        self._serving: tuple[Any, EmbeddedEngine] | None = None
        self._stop = asyncio.Event()

    def _settings(self) -> ServerSettings:
        """The settings of a new life: those of the file, with changes."""
        settings = load_server_settings(self._world.deployment.config)
        changes: dict[str, dict[str, object]] = {
            "http": {"address": None},
            "server": {"drain_seconds": 0.5, "max_connections": 100},
        }
        if not self.reads_access_rules:
            changes["access"] = {"allow_all": True}
        for feature in self._world.features:
            for section, values in feature.server_settings().items():
                changes.setdefault(section, {}).update(values)
        return settings.model_copy(
            update={
                name: getattr(settings, name).model_copy(update=values)
                for name, values in changes.items()
            }
        )

    @property
    def engine(self) -> EmbeddedEngine | None:
        """The engine, while the broker serves."""
        return self._serving[1] if self._serving and self._serving[0].alive else None

    def soon(self, call: Callable[[EmbeddedEngine], object]) -> None:
        """Run `call` in the broker's process, if the broker serves."""
        if self._serving is not None:
            self._serving[0].after(0, partial(call, self._serving[1]))

    def stop(self) -> None:
        """Stop in order, as after SIGTERM."""
        self._stop.set()

    async def main(self) -> None:
        """One life of the broker."""
        world, settings = self._world, self._settings()
        storage = settings.storage
        process, chosen = current(world.scheduler), world.plan.settings
        store = StoreOptions(
            segment_size=chosen.segment_size,
            reserve=_RESERVE,
            max_group=chosen.max_group,
            page_file=16 * KIB,
            files=world.drive.mount(process),
        )
        options = EmbeddedOptions(
            store=store,
            fresh_payloads=chosen.fresh_payloads,
            paging=chosen.paging,
            checkpoint=chosen.checkpoint,
        )
        for feature in world.features:
            options = feature.engine_options(options)
        engine = _SimulatedEngine(options, world.drive.free)
        storage.directory.mkdir(parents=True, exist_ok=True)
        assert storage.at_rest_key_path is not None
        catalog = SqliteCatalog(storage.catalog_path, AtRestKey.load(storage.at_rest_key_path))
        server = _TappedServer(
            settings,
            engine,
            catalog,
            options=chosen.link,
            takes_crls=True,
            config=world.deployment.config if self.reads_access_rules else None,
        )
        server.tap = partial(TappedConnection, world)
        self._stop = asyncio.Event()

        def ready(_where: object) -> None:
            self._serving = process, engine
            process.on_kill.append(lambda _power_cut: self._count(engine))
            for feature in world.features:
                feature.broker_started(server, engine)

        try:
            await server.run(ready=ready, stop=self._stop)
        except (JournalFailed, Unavailable) as error:
            if not world.drive.has_failed:
                raise
            world.happened("broker stopped by its disk", str(error))

    def _count(self, engine: EmbeddedEngine) -> None:
        """Add up what the engine did in this life, to show that its rarer paths are taken."""
        stats = engine.stats()
        for name in _COUNTED:
            self._world.timeline.counts[f"engine: {name}"] += int(stats[name])


class _SimulatedEngine(EmbeddedEngine):
    """Reports the simulated disk's free space, which the engine asks the system for."""

    def __init__(self, options: EmbeddedOptions, free: Callable[[], int]) -> None:
        super().__init__(_JOURNAL, options=options)
        self._free = free

    def disk(self) -> Disk:
        return Disk(1 << 40, self._free(), super().disk().needed)


class _TappedServer(Server):
    tap: Callable[[TlsConnection, str], FrameConnection]

    def _start_session(self, connection: TlsConnection, client: str) -> None:
        Session(self.context, self.tap(connection, client), client)


class TappedConnection(FrameConnection):
    """The broker's end of a connection. It records the frames, and lets features change them."""

    def __init__(self, world: World, tls: TlsConnection, client: str) -> None:
        super().__init__(tls)
        self.client = client
        self._world = world
        self._port = int(tls.peer.rpartition(":")[2])
        self._name = f"{client}:{self._port}"
        self._published: dict[int, bytes] = {}

    def machine(self) -> str | None:
        """The client's machine, unless the connection has broken."""
        ends = (end for end in self._world.network.connections() if end.address[1] == self._port)
        return next((end.process.machine.name for end in ends), None)

    def attach(self, on_frame: OnFrame, *others: Any, **more: Any) -> None:
        def received(frame: Frame) -> None:
            ledger = self._world.ledger
            self._note("from", frame)
            ledger.seen_by_broker.append(b"".join(encode(frame)))
            if isinstance(frame, PublishFrame):
                with suppress(BatchError):  # a hostile client's bytes may be no batch
                    self._published[frame.seq] = batch_id = read_header(frame.sealed).batch_id
                    ledger.batches.append(bytes(frame.sealed))
                    ledger.unreturned[batch_id] += 1
            frames = [frame]
            for feature in self._world.features:
                frames = [new for each in frames for new in feature.from_client(self, each)]
            for each in frames:
                on_frame(each)

        super().attach(received, *others, **more)

    def send(self, frame: Frame, *, linger: float = 0.0, urgent: bool = False) -> None:
        ledger = self._world.ledger
        if isinstance(frame, Return) and frame.seq in self._published:
            ledger.unreturned[self._published[frame.seq]] -= 1
        elif isinstance(frame, DeliverFrame):
            batch_id = read_header(frame.sealed).batch_id
            if not ledger.unreturned[batch_id]:
                ledger.delivered_though_returned.append(batch_id)
        frames = [frame]
        for feature in self._world.features:
            frames = [new for each in frames for new in feature.to_client(self, each)]
        for each in frames:
            self.send_unchanged(each, linger=linger, urgent=urgent)

    def send_unchanged(self, frame: Frame, *, linger: float = 0.0, urgent: bool = False) -> None:
        """Send a frame past the features, such as one that a feature has held back."""
        self._note("to", frame)
        try:
            super().send(frame, linger=linger, urgent=urgent)
        except LocalProtocolError:
            # The connection refuses to answer what a forged CONFIRM has answered already.
            if not self._world.plan.hostile:
                raise

    def _note(self, direction: str, frame: Frame) -> None:
        shown = [f"{name}={value}" for name in _SHOWN if (value := getattr(frame, name, None))]
        if sealed := getattr(frame, "sealed", b""):
            shown.append(f"bytes={len(sealed)}")
        what = " ".join([frame.TYPE.name, direction, self._name, *shown])
        self._world.timeline.note(what, is_frame=True)
        if self._world.on_work and isinstance(frame, PublishFrame | DeliverFrame | AckFrame):
            self._world.on_work.pop(0)(self._port)
