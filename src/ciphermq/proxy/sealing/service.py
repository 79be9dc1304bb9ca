"""Message encryption in one worker: the proxy's identity, and the rules of each virtual host."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable, Mapping

from cryptography import x509

from ciphermq._common.clock import now_ms
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.amqp.directory import Directory, open_directory
from ciphermq.errors import CipherMQError, ConfigError, SessionRefused
from ciphermq.protocol import ids
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.amqp.tuning import Tune
from ciphermq.proxy.messages import SealingExpiry
from ciphermq.proxy.model import Listener, SealingSettings
from ciphermq.proxy.sealing.client_certificates import ClientRevocationCheck
from ciphermq.proxy.sealing.connection import SealedConnection
from ciphermq.proxy.sealing.endpoint import SealingEndpoint
from ciphermq.proxy.sealing.rules import VhostRules
from ciphermq.proxy.session.broker_login import Opened
from ciphermq.proxy.session.endpoint import Endpoint

_MAX_CHANNELS = 65_535

_log = get_logger("proxy.sealing")


class SealingService:
    """Adds encryption to the broker connections of those virtual hosts that have sealing rules."""

    def __init__(self, settings: SealingSettings, former: SealingService | None = None) -> None:
        """Load the identity, and prepare the rules in `settings`.

        `former` is the service for the previous settings. Its unchanged parts are reused.
        """
        self.settings = settings
        self.by_vhost = settings.by_vhost()
        """The settings of each virtual host that has rules."""
        self.rules: dict[str, VhostRules] = {}
        self.directory: Directory | None = None
        self.certificates: ClientRevocationCheck | None = None
        self._error: CipherMQError | None = None
        self._outage = OutageLog(_log, "the identity is reloaded again")
        if not settings.identity:
            self._error = ConfigError("the proxy has no identity (SEAL IDENTITY sets it)")
            return
        source = settings.identity, settings.keys
        if former is not None and source == (former.settings.identity, former.settings.keys):
            self.directory = former.directory
            self.certificates = former.certificates
        try:
            self._use(self.directory or self._open_directory(), former)
        except CipherMQError as error:
            # Keep the error, and refuse sessions with it. A message that can't be encrypted must
            # not be sent.
            self._error = error
            _log.error("messages can't be sealed", reason=str(error))

    def _open_directory(self) -> Directory:
        return open_directory(self.settings.identity, self.settings.keys)

    def _use(self, directory: Directory, former: SealingService | None = None) -> None:
        self.directory, self._error = directory, None
        self.certificates = self.certificates or ClientRevocationCheck(directory.identity)
        for vhost, own in self.by_vhost.items():
            if former is not None and vhost in former.rules and own == former.by_vhost[vhost]:
                self.rules[vhost] = former.rules[vhost]
            else:
                self.rules[vhost] = VhostRules(
                    vhost,
                    own.publish,
                    own.consume,
                    directory,
                    own.open_headers,
                    strict=own.is_strict,
                )

    async def refresh(self, on_crls: Callable[[], None] = lambda: None) -> None:
        """Bring the proxy's identity up to date, or load it if that has failed before.

        This reloads renewed certificates, CRLs and group records, renews the identity's own key
        record, and warns of anything that expires soon. `on_crls` is called as soon as the CRLs are
        up to date, because fetching the records can take long.
        """
        if not self.settings.identity:
            return
        try:
            if (directory := self.directory) is None:
                directory = await in_thread(self._open_directory)
                self._use(directory)
                _log.info("messages can be sealed now")
            await in_thread(directory.refresh)
        except CipherMQError as error:
            self._outage.warning("the identity can't be reloaded", reason=str(error))
        else:
            self._outage.end()
        # A CRL that can't be stored raises an error, but its revocations count nevertheless.
        finally:
            if self.certificates is not None:
                self.certificates.fetch_attempted.set()
                on_crls()
        if self.directory is not None:
            await in_thread(self.directory.refresh_groups)
            await in_thread(self.directory.check_expiry, self._record_names(self.directory))

    def _record_names(self, directory: Directory) -> set[str]:
        """Return the clients and groups whose key records the rules depend on."""
        names = {name for rule in self.settings.publish for name in rule.receivers}
        for rule in self.settings.consume:
            names.add(directory.identity.name)
            names.update(filter(ids.group_owner, rule.senders))
        return names

    def expiries(self) -> list[SealingExpiry]:
        """Return the expiry of the proxy's certificate, its CRLs, and the key records in use."""
        if self.directory is None:
            return []
        now = now_ms()
        return [
            SealingExpiry(each.kind, each.name, (each.end_ms - now) / 1000, bool(each.warning(now)))
            for each in self.directory.expiry.expiries(self._record_names(self.directory))
        ]

    @property
    def refuses_everybody(self) -> bool:
        """Whether the proxy is strict and has loaded no identity, so that it can serve nobody.

        Without `strict`, the proxy still serves the virtual hosts that have no rules.
        """
        return self.settings.is_strict and self.directory is None

    def covers(self, vhost: str) -> bool:
        """Whether this proxy encrypts or decrypts the virtual host's messages."""
        return vhost in self.by_vhost

    def check(
        self, vhost: str, client: Endpoint, listener: Listener, certificate_name: str | None
    ) -> None:
        """Raise `SessionRefused` if this client may not use the vhost through this proxy.

        That is the case if the client may not read decrypted messages, or if its messages must be
        encrypted but would not be.

        A successful login at the broker doesn't prove that the client may read decrypted messages.
        The broker's administrators decide who has a login, and they are not trusted with the
        messages.
        """
        if not self.covers(vhost):
            if self.settings.is_strict:
                raise SessionRefused(
                    methods.ACCESS_REFUSED,
                    f"ACCESS_REFUSED - this proxy passes nothing on without a sealing rule, and "
                    f"the virtual host {vhost!r} has none (add one, or run SEAL STRICT OFF)",
                )
            return
        if self._error is not None:
            raise SessionRefused(
                methods.INTERNAL_ERROR, f"INTERNAL_ERROR - messages can't be sealed: {self._error}"
            )
        if certificate_name and certificate_name in self.settings.clients.get(vhost, ()):
            return
        if listener.proxy_header or not _is_local(client):
            raise SessionRefused(
                methods.ACCESS_REFUSED,
                f"ACCESS_REFUSED - the messages of '{vhost}' are sealed and opened here: connect "
                "from this machine, or with a certificate that SEAL CLIENT names",
            )

    async def check_certificate(
        self, vhost: str, certificate: x509.Certificate, name: str | None
    ) -> None:
        """Raise `SessionRefused` if the certificate of a connecting client is revoked.

        `name` is the certificate's common name.
        """
        if (certificates := self.certificates) is None:
            return  # without an identity, `check` admits nobody to a virtual host with rules
        if self.covers(vhost):
            # The identity's own CRL may be older than the CRL among the keys. A thief who keeps
            # reconnecting could get in right after the proxy's start, so wait for the first attempt
            # to fetch that CRL. If the attempt fails, the identity's own CRL decides, so that an
            # outage of the keys doesn't lock every client out. The first successful fetch then ends
            # the sessions of revoked certificates.
            await certificates.fetch_attempted.wait()
        if (refusal := self.refusal_of(vhost, certificate)) is not None:
            _log.warning("a certificate is refused", name=name, vhost=vhost, reason=str(refusal))
            raise refusal
        if name is not None and name in self.settings.clients.get(vhost, ()):
            certificates.warn_if_irrevocable(certificate, name)
            if self.directory is not None and not self.directory.has_fetched_crls:
                certificates.warn_of_unfetched_crls(name)

    def refusal_of(self, vhost: str, certificate: x509.Certificate) -> SessionRefused | None:
        """Return why a client's certificate may not be used in `vhost` now, or None if it may."""
        if self.certificates is None:
            return None
        try:
            revocation = self.certificates.revocation(certificate)
        except CipherMQError as error:
            reason = f"INTERNAL_ERROR - the certificate can't be checked: {error}"
            return SessionRefused(methods.INTERNAL_ERROR, reason) if self.covers(vhost) else None
        if revocation is None:
            return None
        return SessionRefused(methods.ACCESS_REFUSED, f"ACCESS_REFUSED - {revocation}", "denied")

    def wrap(self, vhost: str, broker: Endpoint, agreed: Tune, opened: Opened) -> SealingEndpoint:
        """Return an endpoint that encrypts and decrypts the messages on the connection `broker`.

        `agreed` has the client's limits, and `opened` the broker's.
        """
        channel_max = opened.channel_max or _MAX_CHANNELS
        sealed = SealedConnection(
            self.rules[vhost], agreed.frame_max, channel_max, opened.frame_max
        )
        return SealingEndpoint(broker, sealed, asyncio.get_running_loop())

    def report(self) -> Mapping[str, Mapping[str, Mapping[str, int]]]:
        """Return the counts of opened, plain and refused messages, by virtual host and queue."""
        return {
            vhost: {
                rule.queue: {"opened": rule.opened, "plain": rule.plain, **rule.refused}
                for rule in rules.queues
            }
            for vhost, rules in self.rules.items()
        }


def check_identity(directory: str, keys: str) -> None:
    """Raise `CipherMQError` unless this identity and these key records can be loaded."""
    open_directory(directory, keys)


def _is_local(client: Endpoint) -> bool:
    try:
        peer = ipaddress.ip_address(client.sock.getpeername()[0])
    except OSError, ValueError:
        return False
    mapped = getattr(peer, "ipv4_mapped", None)
    return (mapped or peer).is_loopback
