"""Builds a server from its settings."""

from __future__ import annotations

from pathlib import Path

from ciphermq._common import disk, limits
from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import ConfigError
from ciphermq.server.broker import BrokerLimits
from ciphermq.server.catalog import Catalog, PostgresCatalog
from ciphermq.server.catalog.configured import configured_catalog
from ciphermq.server.certificates import crl_cache, tls_state
from ciphermq.server.cluster_extension import (
    RABBITMQ_ENGINE,
    EngineParts,
    check_cluster_extension,
    cluster_extension,
    has_cluster_extension,
    missing_cluster_warnings,
    wants_shared_crls,
)
from ciphermq.server.cluster_parts import ClusterParts
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.engine.embedded.journal_store import SpaceLender
from ciphermq.server.monitoring.logs import Logging
from ciphermq.server.server import Server
from ciphermq.server.settings import ServerSettings
from ciphermq.server.storage.move_note import MoveFile

_log = get_logger("server")


def assemble(settings: ServerSettings, logs: Logging | None, config: Path | None) -> Server:
    """Make a server with the configured engine and catalog, without starting it.

    Without `logs` the server doesn't log individual messages, and without `config` it doesn't
    reload its access rules. If a configured file, such as a certificate, is faulty, the error is
    raised before anything is opened for writing.
    """
    check_cluster_extension(settings)
    shares_crls = _shares_crls(settings)
    # A server that shares CRLs with other servers may find newer ones in the database. So an
    # expired CRL is no error yet: the server checks the dates after it has read the database.
    check_dates(settings, config, lists=not shares_crls)
    lender = SpaceLender()
    catalog = configured_catalog(settings, free_space=lender)
    _make_directory(settings.storage.directory)
    parts = _engine_parts(settings, catalog, lender)
    sharing = None
    if shares_crls and isinstance(catalog, PostgresCatalog):
        sharing = cluster_extension("sharing CRLs").crl_sharing(catalog)
    for sentence in missing_cluster_warnings(settings):
        _log.warning(sentence)
    return Server(
        settings,
        parts.engine,
        catalog,
        log_stats=None if logs is None else logs.stats,
        message_log=None if logs is None else logs.message_log,
        config=config,
        takes_crls=True,
        cluster=ClusterParts(
            monitor=parts.monitor,
            crl_sharing=sharing,
            move=parts.move,
            health=parts.health,
            store_ids=parts.store_ids,
        ),
    )


def check_dates(
    settings: ServerSettings, config: Path | None = None, *, lists: bool = True
) -> tls_state.TlsState:
    """Refuse to start with a wrong clock or an expired certificate: no client could connect.

    An expired CRL is refused too, unless `lists` is false. Returns the TLS state that was checked.
    """
    state = tls_state.load(settings.tls, renewed=tls_state.renewed_path(settings))
    if cache := crl_cache.crl_cache_path(settings, config, shared=_shares_crls(settings)):
        crl_cache.use_cached_crls(state.verifier, cache, crl_cache.copy_paths(settings, config))
    state.check_start(settings.tls.cert_path, now_ms(), lists=lists)
    return state


def _shares_crls(settings: ServerSettings) -> bool:
    return wants_shared_crls(settings) and has_cluster_extension()


def _make_directory(directory: Path) -> None:
    try:
        disk.make_data_directory(directory)
    except OSError as error:
        raise ConfigError(
            f"storage.directory = {directory}: can't be made: {error.strerror}; name a "
            "directory that this user may write to, such as a volume"
        ) from error


def _engine_parts(settings: ServerSettings, catalog: Catalog, lender: SpaceLender) -> EngineParts:
    storage, kind = settings.storage, settings.engine.kind
    bounds = _broker_limits(settings)
    store = StoreOptions(reserve=int(storage.reserve_mb * limits.MIB), lender=lender)
    options = EmbeddedOptions(broker=bounds, store=store)
    embedded = EmbeddedEngine(storage.journal_directory, options=options)
    file = MoveFile(storage.move_path)
    try:
        file.server_starts(kind)
    # If the file that tracks the move of the queues from one engine to another can't be written,
    # only log the error. A server with a full disk must still start, so that clients can consume
    # their messages.
    except OSError as error:
        _log.error(
            "the file that records the move of the queues can't be written", reason=str(error)
        )
    note = file.read()
    # After a move back from a cluster, the extension finds this broker's store id in PostgreSQL.
    may_have_returned = settings.database is not None and has_cluster_extension()
    if kind == "embedded" and (note is None or not (note.under_way or may_have_returned)):
        return EngineParts(embedded)
    return cluster_extension(RABBITMQ_ENGINE).engine_parts(
        settings, catalog, embedded, bounds, note
    )


def _broker_limits(settings: ServerSettings) -> BrokerLimits:
    bounds, delivery = settings.limits, settings.delivery
    return BrokerLimits(
        max_queues=bounds.max_queues,
        max_exchanges=bounds.max_exchanges,
        max_bindings=bounds.max_bindings,
        dedup_window_ms=int(delivery.dedup_window_seconds * 1000),
        max_dedup_entries=delivery.max_dedup_entries,
        max_payload=int(bounds.max_payload_mb * limits.MIB),
        payload_idle_ms=int(delivery.unfinished_payload_days * limits.DAY * 1000),
    )
