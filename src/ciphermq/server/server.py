"""The server: creates all parts, starts them in order, and stops them in order."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from ciphermq._common import clock, limits
from ciphermq._common.background import restarting
from ciphermq._common.key_service_watch import KeyServiceWatch
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import Refusals, get_logger
from ciphermq._common.telemetry.message_log import MessageLog
from ciphermq.audit.trail import AuditTrail, NoTrail, Trail
from ciphermq.crypto import fips
from ciphermq.errors import (
    AccessRefused,
    CertificateError,
    CipherMQError,
    InternalError,
    Unavailable,
)
from ciphermq.protocol.cmq2.frames import LARGEST_NUMBER
from ciphermq.server.access.dead_letters import DeadLetterPolicy
from ciphermq.server.access.policy import Access
from ciphermq.server.access.reload import AccessReloader, describe
from ciphermq.server.backpressure import Backpressure
from ciphermq.server.catalog.interface import Catalog
from ciphermq.server.certificates.crl_cache import CRL_CACHE, copy_paths, crl_cache_path
from ciphermq.server.certificates.crl_intake import CrlIntake
from ciphermq.server.certificates.tls_reload import TlsReloader
from ciphermq.server.certificates.tls_state import renewed_path
from ciphermq.server.client_session import ClientSession
from ciphermq.server.cluster_parts import ClusterParts
from ciphermq.server.context import PROTOCOLS, RECHECK_SLICE, ServerContext
from ciphermq.server.engine.interface import Engine
from ciphermq.server.keys.key_directory import KeyDirectory
from ciphermq.server.lost_names import LostNames
from ciphermq.server.monitoring.warnings import store_warnings
from ciphermq.server.monitoring.web import Web
from ciphermq.server.open_files import allow_all_open_files, connections_possible
from ciphermq.server.renewal.desk import RenewalDesk
from ciphermq.server.renewal.own_certificate import OwnCertificate
from ciphermq.server.renewal.service import RenewalService
from ciphermq.server.reply_queues import ReplyQueues
from ciphermq.server.sessions.certificate_expiry import end_expired_sessions
from ciphermq.server.sessions.client_failover import ClientFailover
from ciphermq.server.sessions.session import Session
from ciphermq.server.settings import ServerSettings
from ciphermq.server.settings.connections import rabbitmq_warnings
from ciphermq.server.settings.ineffective import ineffective_settings
from ciphermq.server.storage.marker import last_loss
from ciphermq.server.storage.move_note import MoveFile
from ciphermq.server.transient import TransientQueues
from ciphermq.transport import address, tls
from ciphermq.transport.address import HostPort
from ciphermq.transport.extensions import TRANSPORTS, TransportListener
from ciphermq.transport.frame_connection import FrameConnection
from ciphermq.transport.listener import ConnectionAcceptor, StartSession, TcpListener
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.version import __version__

_STOPPING: Final = "the broker is stopping"
_DRAIN_STEP: Final = 0.02
_JOURNAL_PREFIX: Final = "journal_"

_log = get_logger("server")


def _audit_trail(settings: ServerSettings) -> AuditTrail:
    audit = settings.audit
    if not audit.enabled:
        return NoTrail()
    return Trail(
        settings.storage.audit_directory,
        most_bytes=int(audit.max_size_mb * limits.MIB),
        keep_days=audit.keep_days,
    )


def _key_services(settings: ServerSettings) -> KeyServiceWatch:
    """Return a monitor for the commands that fetch the server's secrets at each start."""
    commands = settings.secret_commands
    if settings.engine.kind == "embedded":
        commands.pop("engine.password_command", None)
    return KeyServiceWatch(commands)


class Server:
    """A broker that clients can connect to.

    The server starts and stops the given `engine` and `catalog`.
    """

    def __init__(
        self,
        settings: ServerSettings,
        engine: Engine,
        catalog: Catalog,
        *,
        options: LinkOptions | None = None,
        now_ms: Callable[[], int] = clock.now_ms,
        log_stats: Callable[[], Mapping[str, int]] | None = None,
        message_log: MessageLog | None = None,
        config: Path | None = None,
        takes_crls: bool = False,
        cluster: ClusterParts | None = None,
    ) -> None:
        """Read the certificates; raise `IdentityError` or `ConfigError` that names what is wrong.

        `log_stats` returns the logs' counters for the status, and `message_log` logs each message.
        `config` is the file that `settings` came from, and from which changed access rules are
        reloaded. `takes_crls` says whether clients may forward a newer CRL. `cluster` has the parts
        that the cluster extension adds.

        Raises `NotInstalled` if a setting needs an extension that is missing.
        """
        v1 = None
        if settings.one_x.enabled:
            fips.refuse("CipherMQ 1.x ([one_x] enabled)")
            v1 = PROTOCOLS.get("v1", needed_by="[one_x] enabled", extension="v1")
        cluster = cluster or ClusterParts()
        self._settings = settings
        self._engine = engine
        self._catalog = catalog
        self._cluster = cluster.monitor
        self.move = cluster.move
        self._store_ids = cluster.store_ids
        self._now_ms = now_ms
        self._log_stats = log_stats or dict
        self._started_ms = engine.clock.steady()
        self.audit = _audit_trail(settings)
        self._tls = TlsReloader(
            settings.tls,
            tls_1_2=settings.one_x.enabled and settings.one_x.tls_1_2,
            now_ms=now_ms,
            audit=self.audit,
            cache=crl_cache_path(settings, config, shared=cluster.crl_sharing is not None),
            copies=copy_paths(settings, config),
            renewed=renewed_path(settings),
        )
        self._sharing = (
            cluster.crl_sharing(self._tls, now_ms, self._recheck_sessions)
            if cluster.crl_sharing is not None
            else None
        )
        crl_store = settings.storage.directory / CRL_CACHE
        crls = CrlIntake(self._tls, crl_store, now_ms, self._recheck_sessions)
        refusals = Refusals(now_ms)
        access = Access(settings.access)
        transient = TransientQueues(engine, now_ms)
        lost_names = LostNames(engine, access, self.audit, now_ms)
        self.context = ServerContext(
            engine=engine,
            catalog=catalog,
            access=access,
            dead_letters=DeadLetterPolicy(access, self.audit),
            keys=KeyDirectory(engine, catalog, self._tls.verifier, lost_names),
            lost_names=lost_names,
            renewals=RenewalDesk(catalog, self._tls.verifier, now_ms, self.audit),
            backpressure=Backpressure(engine),
            transient=transient,
            now_ms=now_ms,
            started_ms=now_ms(),
            status=self.status,
            page_login=self._page_login,
            max_publish_window=settings.limits.max_publish_window,
            max_payload=int(settings.limits.max_payload_mb * limits.MIB),
            v1=v1,
            has_v1_file=settings.server.connection_type is not None,
            message_log=message_log or MessageLog(),
            refusals=refusals,
            audit=self.audit,
            # Reply queues are reused in a cluster, where each new queue costs RabbitMQ a Raft
            # group. We recognise the cluster's engine by its lack of transient delivery (messages
            # that bypass the disk).
            reply_queues=ReplyQueues(self.audit, reuses=not transient.enabled),
            key_services=_key_services(settings),
            crls=crls if takes_crls and settings.tls.crl_path is not None else None,
        )
        self._access_rules = AccessReloader(
            access, settings, config, self.audit, lambda: [s.client for s in self.context.sessions]
        )
        own = OwnCertificate(
            self.context.renewals, self._tls, settings.tls, renewed_path(settings), now_ms
        )
        self._renewal = RenewalService(self.context, self._tls, own, self._refused)
        health = cluster.health
        self._failover = None if health is None else ClientFailover(self.context, health)
        self.acceptor = ConnectionAcceptor(
            {name: self._renewal.before(start) for name, start in self._protocols().items()},
            max_connections=settings.server.max_connections,
            max_connections_per_client=settings.server.max_connections_per_client,
            check=self._renewal.check_client,
            refusals=refusals,
            audit=self.audit,
        )
        self.web = Web(
            settings.http,
            self.context,
            self.acceptor,
            self._tls,
            log_stats=self._log_stats,
            broker=lambda: self.where,
            not_serving=self._not_serving,
            cluster=cluster.monitor,
        )
        self.where: HostPort = settings.server.address
        """The bound address; before the server listens, the configured one."""
        self.listener = TcpListener(
            settings.server.address, self._tls.context, self.acceptor, options=options
        )
        self.zmq_listener = self._make_zmq_listener(options)
        self.zmq_where: HostPort | None = None
        """The bound address for ZeroMQ; None if the server doesn't listen there, or not yet."""
        self._failure: asyncio.Future[None] | None = None
        self._reminder: asyncio.TimerHandle | None = None
        self._watchers: list[asyncio.Task[None]] = []
        self._serving = False
        self._stopped = False

    # --- start and stop -----------------------------------------------------------------------

    async def run(self, *, ready: Callable[[HostPort], None], stop: asyncio.Event) -> None:
        """Serve until `stop` is set; raise the error if the engine fails.

        `ready` is called with the bound address once clients can connect.
        """
        where = await self.start()
        try:
            ready(where)
            await self._until(stop)
        finally:
            await self.stop()

    async def start(self) -> HostPort:
        """Open the catalog and the engine, then listen; return the bound address."""
        self._failure = asyncio.get_running_loop().create_future()
        engine, catalog = self._engine, self._catalog
        engine.on_failure(self._failed)
        # The catalog needs no `published` events. Publishes are recorded with
        # `Catalog.note_published`, which has more details.
        engine.on_event(catalog.note_event, published=False)
        # Once an ack is stored, its message is gone, and nothing could tell a restarted server the
        # ack's time. So the time must be safe first.
        engine.on_ack_write(catalog.spool_notes)
        engine.on_group_change(self.context.keys.note_change)
        engine.on_loss(self._announce_loss)
        engine.clock.on_change(self._follow_clock)
        engine.clock.pause_expiry()
        engine.guard_dead_letters(self.context.dead_letters.allows)
        settings = self._settings
        warnings = (*rabbitmq_warnings(settings), *ineffective_settings(settings, os.environ))
        for sentence in (*settings.left_out, *warnings):
            _log.warning(sentence)
        if (stray := self._tls.current.stray_key) is not None:
            _log.warning(stray)
        if self._settings.access.allow_all:
            _log.warning(
                "every client has an administrator's rights, because access.allow_all is true: "
                "for production, set it to false and write access rules"
            )
        if self.zmq_listener is not None:
            allow_all_open_files()
        self.acceptor.max_connections = connections_possible(self._settings.server.max_connections)
        await self.web.start()
        try:
            where = await self._start_parts()
        except BaseException:
            await self.web.close()
            raise
        self.where = where
        self._serving = True
        self._record_start(where)
        self.web.start_history()
        self._log_expiry_warnings()
        self._watch(self._settings.tls.reload_seconds)
        _log.info("ready", address=address.format_address(where))
        disk = engine.disk()
        if disk is not None and disk.full:
            _log.warning(
                "the disk is full, so the broker stores no new messages: free some space",
                free_mb=disk.free // limits.MIB,
                needed_mb=-(-disk.needed // limits.MIB),
            )
        return where

    def _announce_loss(self, loss_id: str) -> None:
        self.context.lost_names.note_loss(loss_id)
        for session in list(self.context.sessions):
            if isinstance(session, Session):  # clients of 1.x are never told of a loss of data
                session.follow_store()

    def _follow_clock(self) -> None:
        for session in list(self.context.sessions):
            if isinstance(session, Session):  # clients of 1.x are never told the broker's time
                session.follow_clock()

    async def _start_parts(self) -> HostPort:
        catalog, engine, move = self._catalog, self._engine, self.move
        await catalog.start()
        try:
            if move is not None:
                await move.copy_catalog()
            await self.context.keys.load_groups()
            await in_thread(self.audit.open)
            if self._sharing is not None:
                # First fetch any newer CRLs from the other servers, and only then check the dates.
                # A newer CRL may replace an expired one that would stop the start.
                await self._sharing.compare()
                self._tls.current.check_start(self._settings.tls.cert_path, self._now_ms())
            else:
                await self._tls.cache_crls()  # save any CRLs that came from other servers
            if self._store_ids is not None:
                await self._store_ids.prepare()
            await engine.start()
            if move is None:
                await self._set_store_id()
            else:
                # The new engine takes over the store id before it gets any message. A later
                # handover could hide that the new engine has lost some of those messages.
                move.on_begun = self._set_store_id
                await move.start(self._failed)
            if self._sharing is not None:
                # Check again whether other servers have newer CRLs, because starting the engine may
                # have taken minutes.
                await self._sharing.compare()
            directory = self._settings.storage.directory
            await self.context.keys.restored.load(directory, catalog)
            await self.context.keys.restore_group_queues()
            where = self.listener.start()
            self._start_zmq()
        except BaseException:
            self.listener.stop()
            if move is not None:
                await move.stop()
            await engine.stop()
            await catalog.stop()
            raise
        return where

    async def _set_store_id(self) -> None:
        storage, lost_names = self._settings.storage, self.context.lost_names
        parts = [self._catalog.identity, self._engine.journal_id()]
        # A restore or repair may have lost messages. Clients learn of that from a change of the
        # broker's store id, so include the id of the last restore or repair in it. Don't do that in
        # a cluster: all of its servers need the same store id, and restoring one server doesn't
        # affect the queues in RabbitMQ.
        if self._settings.engine.kind == "embedded":
            lost_names.note_loss(last_loss(storage.directory))
            # If the queues have moved to a cluster, the cluster has taken this journal's store id
            # with them. The emptied journal must not report the same id.
            note = MoveFile(storage.move_path).read()
            if note is not None and note.has_left_journal:
                parts.append("emptied")
        lost_names.start(storage.directory, *parts)
        if self._store_ids is not None:
            await lost_names.adopt_id(self._store_ids.reported)

    def _not_serving(self) -> str | None:
        """Return why clients are not served now, or None if they are."""
        if self._failure is not None and self._failure.done():
            return "the engine has failed"
        if self._stopped:
            return _STOPPING
        return None if self._serving else "the broker is starting"

    def _watch(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        self._watchers = [
            loop.create_task(restarting(self._engine.clock.watch)),
            loop.create_task(
                restarting(self.context.keys.watch, self.context.end_forbidden_consumers)
            ),
            loop.create_task(restarting(self._tls.watch, seconds, self._recheck_sessions)),
            loop.create_task(restarting(self._renewal.own.watch)),
            loop.create_task(
                restarting(self._access_rules.watch, seconds, self.context.end_forbidden_consumers)
            ),
            loop.create_task(
                restarting(self.context.reply_queues.watch, self._engine, limits.REPLY_QUEUE_UNUSED)
            ),
        ]
        if self._settings.tls.dedicated_issuer:
            expiry = restarting(end_expired_sessions, self.context, self._disconnect)
            self._watchers.append(loop.create_task(expiry))
        if self.context.key_services.commands:
            self._watchers.append(loop.create_task(restarting(self.context.key_services.run)))
        if self._sharing is not None:
            self._watchers.append(loop.create_task(restarting(self._sharing.watch)))
        if self._cluster is not None:
            self._watchers.append(loop.create_task(restarting(self._cluster.watch)))
        if self._failover is not None:
            self._watchers.append(loop.create_task(restarting(self._failover.watch_queues)))
            self._watchers.append(loop.create_task(restarting(self._failover.watch_catalog)))

    def _record_start(self, where: HostPort) -> None:
        settings = self._settings
        self.audit.start()
        self.audit.note(
            "started",
            version=__version__,
            address=address.format_address(where),
            **describe(settings.access),
            one_x=settings.one_x.enabled,
            **self._tls.current.describe(),
        )

    def _make_zmq_listener(self, options: LinkOptions | None) -> TransportListener | None:
        where = self._settings.server.zmq_address
        if where is None:
            return None
        zmq = TRANSPORTS.get(address.ZMQ_SCHEME, needed_by="server.zmq_address", extension="zmq")
        return zmq.listener(where, self._tls.context, self.acceptor, options=options)

    def _start_zmq(self) -> None:
        if self.zmq_listener is not None:
            self.zmq_where = self.zmq_listener.start()
            bound = address.format_address(self.zmq_where)
            _log.info("also listening over ZeroMQ", address=f"{address.ZMQ_SCHEME}://{bound}")

    async def stop(self) -> None:
        """Let clients finish for `server.drain_seconds`, then close everything.

        May be called again.
        """
        if self._stopped:
            return
        self._stopped = True
        self.listener.stop()
        if self.zmq_listener is not None:
            self.zmq_listener.stop()
        if self._reminder is not None:
            self._reminder.cancel()
        for watcher in self._watchers:
            watcher.cancel()
        await asyncio.gather(*self._watchers, return_exceptions=True)
        await self._drain(self._settings.server.drain_seconds)
        await self._renewal.close()
        await self._close_connections()
        self.context.transient.stop()
        self.context.refusal_log.flush()
        if self.zmq_listener is not None:
            await self.zmq_listener.close()
        if self.move is not None:
            await self.move.stop()
        await self._engine.stop()
        await self._catalog.stop()
        await self.web.close()
        self.audit.note("stopped")
        await in_thread(self.audit.close)
        _log.info("stopped")

    async def _until(self, stop: asyncio.Event) -> None:
        """Wait for `stop`, or raise the engine's error if it fails."""
        if self._failure is None:
            raise InternalError("a server must be started before it is waited for")
        stopped = asyncio.create_task(stop.wait())
        waiting: list[asyncio.Future[Any]] = [stopped, self._failure]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()
        if self._failure.done():
            self._failure.result()

    async def _drain(self, seconds: float) -> None:
        """Ask clients to disconnect, and wait until everything is answered and settled.

        Waits `seconds` at most.
        """
        sessions = self.context.sessions
        for session in list(sessions):
            session.drain(_STOPPING)
        deadline = asyncio.get_running_loop().time() + seconds
        failed = self._failure is not None and self._failure.done()
        while sessions and not failed and asyncio.get_running_loop().time() < deadline:
            if all(session.idle and not session.consuming.held for session in sessions):
                break
            await asyncio.sleep(_DRAIN_STEP)

    async def _close_connections(self) -> None:
        for session in self.context.sessions:
            session.connection.close(_STOPPING, Unavailable.code)
        ends = [
            asyncio.create_task(connection.wait_closed())
            for connection in self.acceptor.established
        ]
        if ends:
            await asyncio.wait(ends, timeout=2 * limits.LINGER)

    def _failed(self, error: Exception) -> None:
        """Stop the server after an engine failure, so that it doesn't appear to be working."""
        _log.error("the engine has failed; the server stops", reason=str(error))
        if self._failure is not None and not self._failure.done():
            self._failure.set_exception(error)

    def _log_expiry_warnings(self) -> None:
        """Log the certificates and CRLs that expire soon, at the start and every day."""
        self._reminder = asyncio.get_running_loop().call_later(
            limits.DAY, self._log_expiry_warnings
        )
        for warning in self._tls.warnings(self._now_ms()):
            _log.warning(warning)

    # --- reloading files ----------------------------------------------------------------------

    def reread(self) -> None:
        """Reload certificate, key, CA, CRL and access rules, as for SIGHUP."""
        self._tls.reload_soon()
        self._access_rules.reload_soon()

    async def _recheck_sessions(self) -> None:
        """End the connections whose certificates are not accepted with the new CA or CRL."""
        if self._serving:  # the engine has started
            self.context.keys.broadcast_crl_number()
        self.web.end_logins()
        before, now = self._tls.previous, self._tls.current
        # Check each client's issuer only if a CA was removed. That check verifies a signature,
        # which takes many times as long as looking up a serial number in the CRL.
        gone = bool({*before.verifier.authorities} - {*now.verifier.authorities})
        for count, session in enumerate(list(self.context.sessions), 1):
            try:
                now.recheck(session.connection.peer_certificate, issuer=gone)
            except CertificateError as error:
                self._disconnect(session, str(error))
            if count % RECHECK_SLICE == 0:
                await asyncio.sleep(0)

    def _disconnect(self, session: ClientSession, reason: str) -> None:
        self._tls.counters.add("clients_shut_out")
        fields = {"client": session.client, "peer": session.connection.peer}
        _log.warning("client shut out", reason=reason, **fields)
        self.audit.note("client shut out", reason=reason, **fields)
        error = AccessRefused(f"{session.client!r} is no longer accepted: {reason}")
        try:
            session.disconnect(error)
        except Exception:  # noqa: BLE001  (disconnect it anyway, and all later ones)
            _log.error("a client could not be told that it is shut out", exc_info=True, **fields)
            session.connection.abort(error)

    # --- sessions and status ----------------------------------------------------------------

    def _protocols(self) -> dict[str | None, StartSession]:
        """Return the function that starts a session for each protocol, by its ALPN name.

        Clients of CipherMQ 1.x offer no ALPN name, so their key is None.
        """
        found: dict[str | None, StartSession] = {tls.ALPN: self._start_session}
        if (v1 := self.context.v1) is not None:
            found[None] = partial(v1.start_session, self.context)
        if self._failover is not None:
            found[tls.ALPN] = self._failover.start_session
        return found

    def _refused(self, peer: str, error: CipherMQError) -> None:
        self.acceptor.refused(peer, error)

    def _start_session(self, connection: TlsConnection, client: str) -> None:
        Session(self.context, FrameConnection(connection), client)

    def _page_login(self, client: str) -> dict[str, str]:
        return self.web.make_login(client)

    def status(self) -> dict[str, dict[str, int | float | str]]:
        """Return the answer to STATUS: one map for each part of the server."""
        context, engine = self.context, self._engine.stats()
        journal = {
            name.removeprefix(_JOURNAL_PREFIX): value
            for name, value in engine.items()
            if name.startswith(_JOURNAL_PREFIX)
        }
        now_ms, tls_state = self._now_ms(), self._tls.current
        server: dict[str, int | float | str] = {
            "version": __version__,
            "now_ms": now_ms,
            "uptime_seconds": (self._engine.clock.steady() - self._started_ms) / 1000,
            "expiry_paused": int(self._engine.clock.expiry_paused),
            "clock_steps": self._engine.clock.jumps,
            "clock_unconfirmed_seconds": self._engine.clock.unconfirmed_ms // 1000,
            "connections": self.acceptor.connections,
            "consumers": sum(len(session.consuming.consumers) for session in context.sessions),
            "batches_held": sum(session.consuming.held for session in context.sessions),
            "publisher_stops": context.backpressure.stops,
            "crl_number": min(context.keys.crl_number, LARGEST_NUMBER),
            "store_id": context.lost_names.store_id,
            "names_awaited": context.lost_names.count,
            **self._tls.counters.snapshot(),
            **self._access_rules.counters.snapshot(),
            **self.acceptor.counters.snapshot(),
            **context.counters.snapshot(),
            **context.transient.counters.snapshot(),
            "transient_waiting_bytes": context.transient.memory,
        }
        faults = [*self._tls.warnings(now_ms), *self.web.client_certificates.warnings()]
        if fault := self._renewal.own.fault:
            faults.append(f"the server's certificate is not renewed: {fault}")
        if self._cluster is not None:
            faults += self._cluster.warnings()
        if reason := self._engine.unavailable():
            faults.append(f"this server is not ready: {reason}")
        faults += [
            f"the broker could not start now: {each}"
            for each in context.key_services.faults.values()
            if each
        ]
        faults += store_warnings(self._catalog.stats())
        warnings: dict[str, int | float | str] = {
            str(number): each for number, each in enumerate(faults, 1)
        }
        return {
            "server": server,
            "engine": {
                name: value
                for name, value in engine.items()
                if not name.startswith(_JOURNAL_PREFIX)
            },
            "journal": journal,
            "catalog": self._catalog.stats(),
            "log": {**self._log_stats()},
            **({"audit": audit} if (audit := self.audit.stats()) else {}),
            "ends": {**tls_state.expiries()},
            **({"warnings": warnings} if warnings else {}),
        }
