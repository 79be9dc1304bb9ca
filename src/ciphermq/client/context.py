"""What the parts of one client share: its identity, its connection and its timeouts."""

from __future__ import annotations

import asyncio
import itertools
import os
import ssl
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client.connection import expired_crl
from ciphermq.client.connection.alerts import ClientAlerts
from ciphermq.client.connection.audit_witness import AuditWitness
from ciphermq.client.connection.broker_connection import BrokerConnection, open_connection
from ciphermq.client.connection.crl_updates import CrlUpdates
from ciphermq.client.connection.reconnect import ReconnectingConnection
from ciphermq.client.connection.retry import while_unavailable
from ciphermq.client.connection.store_changes import StoreChanges
from ciphermq.client.identity.files import AUDIT_HEADS
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto import key_records
from ciphermq.crypto.pki import dates
from ciphermq.errors import (
    CipherMQError,
    ConnectionLost,
    IdentityError,
    KeyRecordExpired,
    NotFound,
    PreconditionFailed,
    Refused,
    StoreError,
    TlsFailed,
    TokenAway,
    WaitTimeout,
)
from ciphermq.protocol import keyrecord
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import Request
from ciphermq.transport.options import LinkOptions

if TYPE_CHECKING:
    from ciphermq.client.self_renewal import SelfRenewal

MAINTENANCE_INTERVAL: Final = 3600.0  # limit
"""How often a connected client asks for a newer CRL and checks whether it must renew its key
record."""


T = TypeVar("T")

_ROUNDS_A_DAY: Final = round(limits.DAY / MAINTENANCE_INTERVAL)
_LOOKS_IN_A_LIFE: Final = 12
_REGISTRATIONS: Final = 8
"""Attempts to register a key record, as many as processes may begin with one identity at once."""

_log = get_logger("client")
_token_log = get_logger("client.token")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientTimeouts:
    """Timeouts, in seconds."""

    connect: float = limits.CONNECT_TIMEOUT
    """The timeout of each step of connecting: TCP, TLS, HELLO."""
    request: float = limits.REQUEST_TIMEOUT
    """The timeout of a request, including the wait for a connection."""
    send: float = limits.SEND_TIMEOUT
    """The timeout of a message's confirmation."""
    close: float = limits.CLOSE_TIMEOUT
    """The timeout of pending work when something is closed."""


class ClientContext:
    """One client's identity and connection. Made and started by `connect`."""

    def __init__(
        self, identity: Identity, url: str, timeouts: ClientTimeouts, link: LinkOptions
    ) -> None:
        self.identity = identity
        self.timeouts = timeouts
        self._link = link
        self.connection = ReconnectingConnection(url, self._open, timeouts.close)
        self.alerts = ClientAlerts(lambda: self.connection.current)
        self._watching: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        connected = partial(self.connection.wait_connected, timeouts.request)
        self.crls = CrlUpdates(identity, connected, on_newer=self._changed.set)
        self.store = StoreChanges(self.register_key, lambda: self.connection.current)
        self._hourly_checks: asyncio.Task[None] | None = None
        self._following: asyncio.Task[None] | None = None
        self.hourly: list[Callable[[], Awaitable[None]]] = []
        """Further callbacks for the hourly checks. They are called one after the other."""
        self.delete_old_keys: Callable[[], Awaitable[None]] | None = None
        """What follows `on_start` and each hourly check, also one that has failed."""
        self.on_start: Callable[[], Awaitable[None]] | None = None
        """What to do once the client is connected. `close` waits for it."""
        self.on_change: Callable[[], Awaitable[None]] | None = None
        """What to do after each later connection, and when the client has got a newer CRL."""
        self.consumers: dict[Callable[[float], Awaitable[None]], None] = {}
        """Each stops a running consumer within the given seconds; `close` calls those left."""
        self.on_settled: Callable[..., None] | None = None
        """Returns a receipt for messages that ask for one: `ReceiptSender.note`."""
        self._starting: asyncio.Task[None] | None = None
        self._process = os.getpid()
        self._registered: BrokerConnection | None = None
        self._registering = asyncio.Lock()
        self._receives = False
        self._presented = identity.certificate
        """The certificate that the identity had at its last connection."""
        self._witness = AuditWitness(identity.state / AUDIT_HEADS)

    @property
    def name(self) -> str:
        """Client id."""
        return self.identity.name

    async def start(self, wait: float) -> None:
        """See `ReconnectingConnection.start`. First raises `CertificateError` when this client's
        certificate is not valid now, since the broker's refusal would say less, and a `TokenError`
        when its token can't be used. An unavailable token is only logged."""
        if not await in_thread(self._must_recover):
            await in_thread(self.identity.check, now_ms())
        if not self.identity.told:
            self._warn()
        try:
            await in_thread(self.identity.check_token)
        except TokenAway as away:
            _token_log.warning("a token is missing: operations that need it wait", reason=str(away))
        await self.connection.start(wait)
        loop = asyncio.get_running_loop()
        self._changed.clear()
        self._starting = loop.create_task(self._do_on_start())
        self._following = loop.create_task(self._follow_changes())
        self._hourly_checks = loop.create_task(self._check_hourly())
        if self.identity.directory.mounted:
            from ciphermq.client.connection.mount_watch import MountWatch

            watch = MountWatch(self.identity, self.alerts, self._publish_files)
            self._watching = loop.create_task(watch.run())

    async def close(self, limit: float) -> None:
        """End the connection. Waits up to `limit` seconds for what was begun at the start."""
        background = (self._watching, self._starting, self._following, self._hourly_checks)
        tasks = [task for task in background if task is not None]
        # A cancellation ends one wait. The rest is still closed: last in, first out.
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._witness.close)
            stack.push_async_callback(self.store.close)
            stack.push_async_callback(self.connection.close)
            stack.push_async_callback(_cancel_all, tasks)
            await asyncio.gather(*(stop(limit) for stop in self.consumers))
            # Tasks from before a fork wait for a thread of the parent.
            ours = self._process == os.getpid()
            if self._starting is not None and ours and self.connection.current is not None:
                await asyncio.wait([self._starting], timeout=limit)

    # --- requests -------------------------------------------------------------------------------

    async def request(
        self,
        kind: type[Request],
        *,
        again: bool = False,
        retry: bool = True,
        limit: float | None = None,
        **members: Any,
    ) -> Any:
        """The result of a request, sent once there is a connection.

        `again`: the request may be sent twice, so it is repeated when a connection ends and, with
        `retry`, while the broker answers `Unavailable`; all within `limit` seconds (by default the
        timeout for requests). Raises the broker's refusal, `WaitTimeout`, or (not `again`)
        `ConnectionLost`: then the request may have been carried out.
        """
        limit = self.timeouts.request if limit is None else limit
        if not again:
            connection = await self.connection.wait_connected(limit)
            return await connection.request(kind, **members)
        return await self._repeat(lambda each: each.request(kind, **members), limit, retry=retry)

    async def _repeat(
        self, work: Callable[[BrokerConnection], Awaitable[T]], limit: float, *, retry: bool = True
    ) -> T:
        """The result of `work`, which is repeated as `request` repeats a request."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limit

        async def attempt() -> T:
            while True:
                connection = await self.connection.wait_connected(max(0.0, deadline - loop.time()))
                with suppress(ConnectionLost):
                    return await work(connection)

        return await while_unavailable(attempt, limit if retry else 0.0)

    # --- connecting -----------------------------------------------------------------------------

    async def _open(self) -> BrokerConnection:
        if self.identity.verifier.renews and await in_thread(self._must_recover):
            await self._renewal.recover(self.connection.url, self._link, self.timeouts.request)
            await in_thread(self.identity.check, now_ms())
        asked_ms = now_ms()
        try:
            connection = await self._open_once()
        except TlsFailed:
            # If our own files explain the failure, this error also says what to do.
            await in_thread(self.identity.check, now_ms())
            if not await expired_crl.replace(
                self.identity,
                self.connection.url,
                self._link,
                limit=self.timeouts.request,
                now_ms=now_ms(),
            ):
                raise
            connection = await self._open_once()
        try:
            self._check_hello(connection)
            self._witness.note_hello(connection, asked_ms)
            await self.crls.compare(connection)
            await self.alerts.report(connection)
            await self.store.compare(connection)
        except BaseException:
            connection.close()
            raise
        self._changed.set()
        return connection

    async def _open_once(self) -> BrokerConnection:
        return await open_connection(
            self.connection.url,
            await in_thread(self._newest_context),
            self.connection,
            server_name=self.identity.server_name,
            options=self._link,
            request_timeout=self.timeouts.request,
        )

    def _newest_context(self) -> ssl.SSLContext:
        """Read for each connection: a renewed certificate or a newer CRL applies at once."""
        self._refresh()
        self._presented = self.identity.certificate
        return self.identity.ssl_context()

    def _refresh(self) -> None:
        if self.identity.refresh():
            _log.info("loaded renewed files of the identity", client=self.name)

    async def _publish_files(self) -> None:
        """Give the broker the CRL and the key record of a mount that was swapped."""
        self._changed.set()
        await self.crls.hand_over(await self.connection.wait_connected(self.timeouts.request))
        if self._receives:
            await self.register_key()

    def _check_hello(self, connection: BrokerConnection) -> None:
        hello = connection.hello
        if hello.client != self.name:
            _log.warning("the broker knows this client by another name", broker_says=hello.client)
        if abs(connection.skew_ms) > limits.CLOCK_SKEW * 500:
            _log.warning(
                "this machine's clock and the broker's differ", milliseconds=connection.skew_ms
            )

    async def _refresh_head(self) -> None:
        await self._witness.refresh(await self.connection.wait_connected(self.timeouts.request))

    # --- self-renewal ---------------------------------------------------------------------------

    @cached_property
    def _renewal(self) -> SelfRenewal:
        from ciphermq.client.self_renewal import SelfRenewal

        return SelfRenewal(self.identity)

    def _must_recover(self) -> bool:
        """Whether the certificate has expired, and the broker may have or get the next one."""
        if not self.identity.verifier.renews or not self._renewal.has_expired():
            return False
        self._refresh()  # another process may have got it
        return self._renewal.has_expired() and self.identity.directory.revocation() is None

    async def _renew(self) -> None:
        """Ask for the next certificate if that is due, and sign the key record with a new one."""
        connection = self.connection.current
        if connection is None or not self.identity.verifier.renews:
            return
        if await self._renewal.renew(connection) and self._receives:
            await self.register_key()

    def _present_renewed(self, connection: BrokerConnection) -> None:
        """Replace a connection with a former certificate, of which the broker would warn.

        A key record tells it too, and a receiver's new connection could cause redeliveries.
        """
        identity = self.identity
        told = self._receives and not identity.settings.signs_on_token
        by_program = identity.verifier.renews or identity.verifier.dedicated
        if by_program and identity.certificate != self._presented and not told:
            connection.replacing = True
            self.connection.replace(connection)

    # --- this client's key record ----------------------------------------------------------------

    async def register(self, connection: BrokerConnection) -> None:
        """Make sure that the broker has this client's newest key record, and with it the inbox
        queue. Done once for each connection: receivers need it."""
        self._receives = True
        async with self._registering:
            if self._registered is not connection:
                await self.register_key(connection)
                self._registered = connection

    async def be_registered(self) -> None:
        """`register`, repeated as a request is, within the timeout for requests."""
        await self._repeat(self.register, self.timeouts.request)

    async def register_key(self, connection: BrokerConnection | None = None) -> bytes:
        """Register this client's key record, renewed if needed, and return it.

        Without a `connection` it is repeated as a request is, also on the next connection.
        """
        if connection is None:
            return await self._register_key_on_any()
        for _ in range(_REGISTRATIONS):
            # It fails when another process of this identity has just registered a newer one.
            with suppress(PreconditionFailed):
                return await self._register_key(connection)
        return await self._register_key(connection)

    async def _register_key_on_any(self) -> bytes:
        lost: ConnectionLost | None = None

        async def attempt(connection: BrokerConnection) -> bytes:
            nonlocal lost
            try:
                return await self.register_key(connection)
            except ConnectionLost as error:
                lost = error
                raise

        try:
            return await self._repeat(attempt, self.timeouts.request)
        except WaitTimeout:
            if lost is None:
                raise
            raise lost from None  # it says that the record may have been registered

    async def _register_key(self, connection: BrokerConnection) -> bytes:
        record = await in_thread(self.identity.key_record, now_ms())
        try:
            known: bytes = await connection.request(frames.KeyGet, client=self.name)
        except NotFound:
            known = b""
        if known:
            record = await in_thread(self._newest_record, record, known)
        if known != record:
            await connection.request(frames.KeyPut, record=record)
            _log.info("registered the key record", client=self.name)
        self.store.has_registered = True
        return record

    def _newest_record(self, record: bytes, known: bytes) -> bytes:
        """Return the record that the broker should have.

        That is `record`, unless another machine with a copy of this identity has registered `known`
        later.

        Raises `IdentityError` if that is for a key which isn't here.
        """
        if known == record:
            return record
        try:
            newest = self.identity.accept(known, self.name, now_ms())
        except StoreError:
            raise
        except KeyRecordExpired:
            # A copy whose clock was ahead once leaves versions that outlast their records.
            signed = keyrecord.parse(known)
            is_own = key_records.is_signed_by(signed, self.identity.certificate)
            return self._successor(record, signed.record.version) if is_own else record
        except CipherMQError:
            return record  # what the broker has is no record of ours
        if (keys := self.identity.scheduled_keys) is not None:
            return (
                known if keys.prefers(newest, record) else self._successor(record, newest.version)
            )
        if newest.version <= keyrecord.parse(record).record.version:
            return record
        if newest.key_id == self.identity.current_key.key_id:
            # A record ends with its certificate, and that copy may have a former one.
            own = keyrecord.parse(record).record
            same = newest.certificate_sha256 == own.certificate_sha256
            if same or newest.not_after_ms >= own.not_after_ms:
                return known
            return self._successor(record, newest.version)
        self.identity.keys.reload()  # another process may have made that key
        if newest.key_id in self.identity.keyring:
            # It is a former key: the present one was chosen after it.
            return self.identity.make_key_record(now_ms(), after=newest.version)
        raise IdentityError(
            f"another copy of {self.name!r} has made a newer key, which is not in "
            f"{self.identity.path}: copy the identity from that machine again (`ciphermq identity "
            "export`), or run `ciphermq keys renew` here to return to this key"
        )

    def _successor(self, record: bytes, version: int) -> bytes:
        """`record`, or a new one if the broker wouldn't take it after `version`."""
        if keyrecord.parse(record).record.version > version:
            return record
        return self.identity.make_key_record(now_ms(), after=version)

    # --- periodic checks --------------------------------------------------------------------------

    def _warn(self) -> None:
        """Log which certificates and keys expire soon."""
        for warning in self.identity.warnings(now_ms()):
            _log.warning(warning)

    async def _do_on_start(self) -> None:
        connection = self.connection.current
        # The usual checks would not ask the broker for records that are not due.
        lost = connection is not None and connection.hello.awaits_records
        if (checks := self.on_change if lost else self.on_start) is not None:
            try:
                await self._renew()
                await checks()
            except (CipherMQError, OSError) as error:
                _log.warning("the checks at the start failed", error=str(error))
        if self.delete_old_keys is not None:
            await self.delete_old_keys()

    async def _follow_changes(self) -> None:
        while self.on_change is not None:
            await self._changed.wait()
            self._changed.clear()
            try:
                await self._renew()
                await self.on_change()
            except (CipherMQError, OSError) as error:
                _log.warning("the checks after a new connection or CRL failed", error=str(error))

    def _interval(self) -> float:
        """An hour, unless a dedicated issuer's certificates are replaced more often."""
        if not self.identity.settings.dedicated_issuer:
            return MAINTENANCE_INTERVAL
        begin_ms, end_ms = dates.validity_ms(self.identity.certificate)
        return min(MAINTENANCE_INTERVAL, max(1.0, (end_ms - begin_ms) / 1000 / _LOOKS_IN_A_LIFE))

    async def _check_hourly(self) -> None:
        """Fetch what a connection that lasts for weeks would otherwise miss."""
        for count in itertools.count(1):
            await asyncio.sleep(self._interval())
            try:
                if count % _ROUNDS_A_DAY == 0:
                    await in_thread(self._warn)
                await in_thread(self._refresh)
                connection = await self.connection.wait_connected(self.timeouts.request)
                await self.crls.hand_over(connection)
                await self.crls.fetch(connection)
                await self._renew()
                await self._refresh_head()
                if self._receives:
                    await self.register_key()
                for check in self.hourly:
                    await check()
                self._present_renewed(connection)
            except (Refused, ConnectionLost, WaitTimeout) as error:
                _log.info("the hourly check with the broker failed", error=str(error))
            # A full or read-only disk must not end these checks for good.
            except (CipherMQError, OSError) as error:
                _log.warning("the hourly check with the broker failed", error=str(error))
            if self.delete_old_keys is not None:
                await self.delete_old_keys()


async def _cancel_all(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
