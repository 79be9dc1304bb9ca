"""Builds a server from its settings."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.installed import needing
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki.tls import client_context
from ciphermq.errors import ConfigError
from ciphermq.server import tls_reload, tls_state
from ciphermq.server.broker import BrokerLimits
from ciphermq.server.catalog import Catalog, PostgresCatalog, SqliteCatalog
from ciphermq.server.catalog.configured import configured_catalog
from ciphermq.server.cluster_monitor import ClusterMonitor
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.engine.embedded.journal_store import SpaceLender
from ciphermq.server.engine.interface import Engine
from ciphermq.server.logs import Logging
from ciphermq.server.server import EngineMove, Server
from ciphermq.server.settings import (
    EngineSection,
    ServerSettings,
)
from ciphermq.server.storage.move_note import MoveFile, MoveNote

if TYPE_CHECKING:
    from ciphermq.cluster.catalog.topology import PostgresTopology
    from ciphermq.cluster.engine import ClusterOptions, RabbitEngine

_log = get_logger("server")


def assemble(settings: ServerSettings, logs: Logging | None, config: Path | None) -> Server:
    """Make a server with the configured engine and catalog, without starting it.

    Without `logs` it logs no messages, and without `config` it doesn't reload its access rules.
    Raises an error for faulty files before anything is opened for writing.
    """
    # A server that shares revocation lists checks their dates once it has the database's.
    check_dates(settings, lists=not _shares_lists(settings))
    storage = settings.storage
    lender = SpaceLender()
    catalog = configured_catalog(settings, make_room=lender)
    try:
        storage.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise ConfigError(
            f"storage.directory = {storage.directory}: can't be made: {error.strerror}; name a "
            "directory that this user may write to, such as a volume"
        ) from error
    bounds, delivery = settings.limits, settings.delivery
    broker = BrokerLimits(
        max_queues=bounds.max_queues,
        max_exchanges=bounds.max_exchanges,
        max_bindings=bounds.max_bindings,
        dedup_window_ms=int(delivery.dedup_window_seconds * 1000),
        max_dedup_entries=delivery.max_dedup_entries,
        max_payload=int(bounds.max_payload_mb * limits.MIB),
        payload_idle_ms=int(delivery.unfinished_payload_days * limits.DAY * 1000),
    )
    store = StoreOptions(reserve=int(storage.reserve_mb * limits.MIB), lender=lender)
    options = EmbeddedOptions(broker=broker, store=store)
    embedded = EmbeddedEngine(storage.journal_directory, options=options)
    file = MoveFile(storage.move_path)
    try:
        file.server_starts(settings.engine.kind)
    except OSError as error:  # a server with a full disk must start, so that clients can receive
        _log.error("the note of the move can't be changed", reason=str(error))
    note = file.read()
    moves = note is not None and note.under_way and note.target == settings.engine.kind
    engine: Engine = embedded
    move: EngineMove | None = None
    monitor: ClusterMonitor | None = None
    if settings.engine.kind == "rabbitmq":
        may_return = moves or (note is not None and note.has_moved_back)
        engine = cluster = _rabbit_engine(settings.engine, catalog, broker, may_return=may_return)
        monitor = _rabbit_monitor(settings.engine, catalog, cluster)
        if note is not None and moves:
            move = _move_to_cluster(settings, file, note, catalog, embedded, cluster)
    elif note is not None and moves:
        move = _move_to_journal(settings, file, note, catalog, embedded)
    return Server(
        settings,
        engine,
        catalog,
        log_stats=None if logs is None else logs.stats,
        message_log=None if logs is None else logs.message_log,
        config=config,
        move=move,
        takes_crls=True,
        cluster=monitor,
        revocations=(
            catalog.revocations
            if isinstance(catalog, PostgresCatalog) and _shares_lists(settings)
            else None
        ),
    )


def _move_to_cluster(
    settings: ServerSettings,
    file: MoveFile,
    note: MoveNote,
    catalog: Catalog,
    source: EmbeddedEngine,
    target: RabbitEngine,
) -> EngineMove:
    """Return the move of the journal's messages to RabbitMQ."""
    from ciphermq.cluster.move.to_cluster import MoveToCluster

    storage = settings.storage
    catalogs = None
    if storage.catalog_path.exists():
        former = configured_catalog(settings.model_copy(update={"database": None}))
        if isinstance(former, SqliteCatalog) and isinstance(catalog, PostgresCatalog):
            catalogs = former, catalog
    return MoveToCluster(file, note, storage.journal_directory, source, target, catalogs=catalogs)


def _move_to_journal(
    settings: ServerSettings,
    file: MoveFile,
    note: MoveNote,
    catalog: Catalog,
    target: EmbeddedEngine,
) -> EngineMove:
    """Return the move of RabbitMQ's messages to the journal."""
    options = cluster_options(settings.engine)
    from ciphermq.cluster.move.outgoing import ClusterQueues
    from ciphermq.cluster.move.to_journal import MoveToJournal

    source = ClusterQueues(options, _shared_by_servers(catalog))
    return MoveToJournal(file, note, source, target)


def _shared_by_servers(catalog: Catalog) -> PostgresTopology:
    """Return what the servers of a cluster have declared."""
    if not isinstance(catalog, PostgresCatalog):
        raise ConfigError('queues in RabbitMQ (engine.kind = "rabbitmq") need a [database]')
    return catalog.topology


def _rabbit_engine(
    section: EngineSection, catalog: Catalog, broker: BrokerLimits, *, may_return: bool
) -> RabbitEngine:
    """Return the engine whose queues are in RabbitMQ."""
    options = cluster_options(section)
    from ciphermq.cluster.engine import RabbitEngine

    return RabbitEngine(options, _shared_by_servers(catalog), limits=broker, may_return=may_return)


def _rabbit_monitor(
    section: EngineSection, catalog: Catalog, engine: RabbitEngine
) -> ClusterMonitor:
    """Return what reports the cluster's policies and its backlog."""
    from ciphermq.cluster.engine.management import configured_api
    from ciphermq.cluster.engine.monitor import RabbitMonitor

    return RabbitMonitor(engine.backlog, configured_api(section), lambda: catalog.identity)


def cluster_options(section: EngineSection) -> ClusterOptions:
    """Return where the configured cluster is, and how to log in."""
    with needing('engine.kind = "rabbitmq"'):
        from ciphermq.cluster.engine import ClusterOptions
    try:
        tls = client_context(section.ca_cert_path) if section.tls else None
    except OSError as error:
        raise ConfigError(
            f"engine.ca_cert_path = {section.ca_cert_path}: can't be read: {error}"
        ) from None
    return ClusterOptions(
        nodes=section.addresses,
        vhost=section.vhost,
        user=section.user,
        password=section.secret(),
        tls=tls,
        timeout=section.confirm_seconds,
    )


def check_dates(settings: ServerSettings, *, lists: bool = True) -> None:
    """Refuse to start with a wrong clock or with expired certificates or `lists`: no client could
    connect."""
    state = tls_state.load(settings.tls)
    if lists and (kept := tls_reload.kept_lists(settings, shared=_shares_lists(settings))):
        tls_reload.use_kept(state.verifier, kept)
    state.check_dates(settings.tls.cert_path, now_ms(), lists=lists)


def _shares_lists(settings: ServerSettings) -> bool:
    return settings.database is not None and settings.tls.crl_path is not None
