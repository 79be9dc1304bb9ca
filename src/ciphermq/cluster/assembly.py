"""Builds a server's parts for a cluster from its settings.

Modules that use AMQP are imported only after a call of `cluster_options`, which raises a clear
error if the AMQP package is missing. A server that only shares CRLs works without that package.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from ciphermq._common.installed import needing
from ciphermq._common.presence import exists
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.crls import PostgresCrls
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.crl_sharing import SharedCrls
from ciphermq.cluster.move.contents import count_messages, is_empty
from ciphermq.cluster.move.store_ids import PostgresStoreIds
from ciphermq.crypto.pki.tls import client_context
from ciphermq.errors import ClusterError, ConfigError, JournalError
from ciphermq.server.broker import BrokerLimits
from ciphermq.server.catalog import Catalog, PostgresCatalog, SqliteCatalog
from ciphermq.server.catalog.configured import configured_catalog
from ciphermq.server.cluster_extension import (
    RABBITMQ_ENGINE,
    ClusterExtension,
    EngineParts,
    PolicyCheck,
)
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.settings import EngineSection, ServerSettings
from ciphermq.server.storage.move_note import MoveFile, MoveNote

if TYPE_CHECKING:
    from ciphermq.cluster.engine import ClusterOptions, RabbitEngine
    from ciphermq.server.cluster_parts import EngineMove, MakeCrlSharing

_log = get_logger("server")


class ClusterAssembly:
    """Implements `ciphermq.server.cluster_extension.ClusterExtension`."""

    def engine_parts(
        self,
        settings: ServerSettings,
        catalog: Catalog,
        embedded: EmbeddedEngine,
        limits: BrokerLimits,
        note: MoveNote | None,
    ) -> EngineParts:
        """Build the engine that `settings` configure.

        If `note` says that queues are being moved to that engine, also build the object that
        carries out the move.
        """
        section = settings.engine
        pending = note if note and note.under_way and note.target == section.kind else None
        move = None
        store_ids = None
        if isinstance(catalog, PostgresCatalog):
            store_ids = PostgresStoreIds(catalog, settings.storage.directory, section.kind, pending)
        if section.kind == "embedded":
            if pending is not None:
                move = _move_to_journal(settings, pending, catalog, embedded)
            return EngineParts(embedded, move=move, store_ids=store_ids)

        options = cluster_options(section)
        from ciphermq.cluster.engine import RabbitEngine
        from ciphermq.cluster.engine.monitoring.management import configured_api
        from ciphermq.cluster.engine.monitoring.monitor import RabbitMonitor

        may_return = pending is not None or (note is not None and note.has_moved_back)
        engine = RabbitEngine(options, _topology(catalog), limits=limits, may_return=may_return)
        monitor = RabbitMonitor(
            engine.backlog,
            engine.stats,
            configured_api(section),
            lambda: catalog.identity,
            engine.node_warnings,
        )
        if pending is not None:
            move = _move_to_cluster(settings, pending, catalog, embedded, engine)
        return EngineParts(engine, monitor, move, health=engine, store_ids=store_ids)

    def crl_sharing(self, catalog: PostgresCatalog) -> MakeCrlSharing:
        """Return a factory for the object that shares CRLs with the database's other servers."""
        return partial(SharedCrls, PostgresCrls(catalog.pool))

    async def check_config(self, section: EngineSection) -> PolicyCheck:
        """Check the cluster's settings in `section`, RabbitMQ's policies and the queues' replicas.

        Raises `ConfigError` if a server couldn't use these settings.
        """
        cluster_options(section)
        from ciphermq.cluster.engine.monitoring.management import configured_api
        from ciphermq.cluster.engine.monitoring.monitor import (
            POLICIES_NOT_CHECKED,
            POLICIES_UNREADABLE,
            replica_warning,
        )
        from ciphermq.cluster.engine.monitoring.policies import read_hazards

        api = configured_api(section)
        # Without the management API, the policies can't be checked. Don't report that as a warning:
        # the command's option `--strict` fails on any warning, and it must keep accepting
        # configurations without the management API.
        if api is None:
            return PolicyCheck(False, POLICIES_NOT_CHECKED, [])
        try:
            warnings = [str(each) for each in await read_hazards(api)]
        except ClusterError as error:
            failure = f"{POLICIES_UNREADABLE}: {error}"
            return PolicyCheck(False, "RabbitMQ's policies were not checked", [failure])
        verdict = "see the warnings" if warnings else "none is harmful"
        replicas = await replica_warning(api)
        summary = f"RabbitMQ's policies were checked: {verdict}"
        return PolicyCheck(True, summary, warnings, (replicas,) if replicas else ())

    async def warn_of_stranded_messages(self, settings: ServerSettings) -> None:
        """Log a warning if messages are left in the engine that this server doesn't use."""
        if settings.engine.kind == "embedded":
            waiting, where = await _batches_in_cluster(settings), "RabbitMQ"
        else:
            directory = settings.storage.journal_directory
            where = f"the journal {directory}"
            try:
                waiting = 0 if is_empty(directory) else await count_messages(directory)
            except JournalError as error:
                _log.warning(f"{where}, which this server does not use, can't be read: {error}")
                return
        if waiting:
            _log.warning(
                f"{waiting} messages are still in {where}, and nobody gets them: `ciphermq engine "
                "move` brings them to this server's engine"
            )


EXTENSION: Final[ClusterExtension] = ClusterAssembly()


def cluster_options(section: EngineSection) -> ClusterOptions:
    """Return the configured cluster's addresses and credentials."""
    with needing(RABBITMQ_ENGINE):
        from ciphermq.cluster.engine import ClusterOptions
    try:
        tls = client_context(section.ca_cert_path) if section.uses_tls else None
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


def _topology(catalog: Catalog) -> PostgresTopology:
    if not isinstance(catalog, PostgresCatalog):
        raise ConfigError(f"queues in RabbitMQ ({RABBITMQ_ENGINE}) need a [database]")
    return PostgresTopology(catalog.pool)


def _move_to_cluster(
    settings: ServerSettings,
    note: MoveNote,
    catalog: Catalog,
    source: EmbeddedEngine,
    target: RabbitEngine,
) -> EngineMove:
    from ciphermq.cluster.move.to_cluster import MoveToCluster

    storage = settings.storage
    catalogs = None
    if exists(storage.catalog_path):
        former = configured_catalog(settings.model_copy(update={"database": None}))
        if isinstance(former, SqliteCatalog) and isinstance(catalog, PostgresCatalog):
            catalogs = former, catalog
    file = MoveFile(storage.move_path)
    return MoveToCluster(file, note, storage.journal_directory, source, target, catalogs=catalogs)


def _move_to_journal(
    settings: ServerSettings, note: MoveNote, catalog: Catalog, target: EmbeddedEngine
) -> EngineMove:
    options = cluster_options(settings.engine)
    from ciphermq.cluster.move.outgoing import ClusterQueues
    from ciphermq.cluster.move.to_journal import MoveToJournal

    source = ClusterQueues(options, _topology(catalog))
    return MoveToJournal(MoveFile(settings.storage.move_path), note, source, target)


async def _batches_in_cluster(settings: ServerSettings) -> int:
    """Return how many batches are left in the RabbitMQ cluster that the settings still name.

    Return 0 if the settings name no cluster.
    """
    if not settings.engine.addresses or settings.database is None:
        return 0
    options = cluster_options(settings.engine)
    from ciphermq.cluster.move.check import count_batches

    return await count_batches(options, settings.database)
