"""The changes that can be made to the proxy's configuration, as values sent between processes.

``change.apply(configuration)`` returns the next configuration, or raises `ProxyError` with a
message for the operator; it has no side effects. The supervisor applies a change to its own copy
first, so workers get only valid changes.

Adding an existing object with the same values is no error, because a set-up script may run again on
a proxy that still has the configuration from the script's last run.

Never rename these classes: their names are sent between an old proxy and the one that replaces it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, ClassVar, Final, Literal

import msgspec
from msgspec.structs import replace

from ciphermq.errors import ProxyError
from ciphermq.protocol import ids
from ciphermq.proxy import limits
from ciphermq.proxy.members import replaced
from ciphermq.proxy.model import (
    AuthService,
    Backend,
    Certificate,
    Configuration,
    ConsumeRule,
    Destination,
    ExternalUser,
    Farm,
    Limit,
    LimitKind,
    Listener,
    PublishRule,
    SealingSettings,
    Side,
    Target,
    TlsSettings,
    Verbosity,
    VerifyMode,
    in_order,
)
from ciphermq.proxy.sealing_checks import shadows, shadows_queues

TlsFile = Literal["key_file", "chain_file", "dh_file", "ca_file"]
LogSink = Literal["console", "file"]


MAX_PROXY_ENTRIES: Final = 100_000
"""The most entries of one kind that the proxy's configuration may have.

Backends, farms, vhost mappings and limits are examples of such kinds. Every worker holds all
entries, at about 200 bytes each.
"""


def check_names(names: Collection[str]) -> None:
    """Raise `ProxyError` if there are too many names, or one is invalid."""
    if len(names) > MAX_PROXY_ENTRIES:
        raise ProxyError(f"The proxy allows at most {MAX_PROXY_ENTRIES} entries of one kind.")
    for name in names:
        # Refuse control characters, because a command that lists the names would send them to the
        # user's terminal.
        if not name or not name.isprintable() or len(name.encode()) > limits.MAX_PROXY_NAME:
            most = limits.MAX_PROXY_NAME
            raise ProxyError(f"A name has 1 to {most} bytes of text, unlike {name[:40]!r}.")


def check_limit(kind: LimitKind, value: int) -> None:
    """Raise `ProxyError` if a limit of this kind can't have this value."""
    least = 1 if kind.startswith("data_rate") else 0
    if not least <= value <= limits.MAX_PROXY_LIMIT:
        raise ProxyError(f"A limit is {least} to {limits.MAX_PROXY_LIMIT}, not {value}.")


def with_member[Value](
    members: Mapping[str, Value], name: str, value: Value
) -> Mapping[str, Value]:
    """Return a copy of `members` with `name` set to `value`. An existing name keeps its
    position.
    """
    if name not in members:
        check_names([name])
        if len(members) >= MAX_PROXY_ENTRIES:
            raise ProxyError(f"There are {len(members)} of these already, which is the limit.")
    return replaced(members, name, value)


def without[Value](members: Mapping[str, Value], name: str) -> Mapping[str, Value]:
    """Return a copy of `members` without the entry `name`."""
    return replaced(members, name, None)


class OneChange(msgspec.Struct, frozen=True, tag=True):
    """Base class of changes. The class name is the tag on the wire."""

    rereads: ClassVar[bool] = False
    """Whether the change makes the proxy read its files again even if no setting has changed.

    A file's content may have changed, as when a certificate is renewed.
    """

    def apply(self, now: Configuration) -> Configuration:
        """Return the configuration that results from this change."""
        return now


# --- backends ---------------------------------------------------------------------------------


class AddBackend(OneChange, frozen=True):
    """Add a backend or, with `instead`, change an existing one."""

    backend: Backend
    instead: bool = False

    def apply(self, now: Configuration) -> Configuration:
        new, old = self.backend, now.backends.get(self.backend.name)
        if old is None and self.instead:
            raise ProxyError(f"Backend '{new.name}' not found")
        if old is not None:
            new = replace(new, drained=old.drained)
            if new.host == old.host and not new.dns and not old.dns:
                # A script may repeat BACKEND ADD or REPLACE for a backend that the file already
                # has. That backend goes on following its name, or not, as the file says.
                new = replace(new, dns=old.dns)
            if not self.instead and replace(new, address=old.address) != old:
                raise ProxyError(
                    f"Backend '{new.name}' exists already, as {old.host}:{old.port} in "
                    f"{old.datacenter}: BACKEND REPLACE changes it."
                )
        return replace(now, backends=with_member(now.backends, new.name, new))


class UpdateBackend(OneChange, frozen=True):
    """Replace the backend `before` with `after`, unless a command has changed it meanwhile."""

    before: Backend
    after: Backend

    def apply(self, now: Configuration) -> Configuration:
        if now.backends.get(self.before.name) != self.before:
            return now
        return replace(now, backends=with_member(now.backends, self.before.name, self.after))


class DeleteBackend(OneChange, frozen=True):
    """Delete a backend. This fails while the backend is in a farm, because the farm might be left
    empty.
    """

    name: str

    def apply(self, now: Configuration) -> Configuration:
        if self.name not in now.backends:
            raise ProxyError(f"Backend '{self.name}' not found")
        users = [farm.name for farm in now.farms.values() if self.name in farm.backends]
        if users:
            raise ProxyError(
                f"Backend '{self.name}' not deleted: it is in farm {', '.join(users)}. "
                "FARM ADD the farm without it first; BACKEND DRAIN keeps new sessions off it."
            )
        return replace(now, backends=without(now.backends, self.name))


class DrainBackend(OneChange, frozen=True):
    """Stop or resume sending new sessions to a backend."""

    name: str
    drained: bool

    def apply(self, now: Configuration) -> Configuration:
        old = now.backends.get(self.name)
        if old is None:
            raise ProxyError(f"Backend '{self.name}' not found")
        new = replace(old, drained=self.drained)
        return replace(now, backends=with_member(now.backends, self.name, new))


# --- farms and maps ---------------------------------------------------------------------------


class AddFarm(OneChange, frozen=True):
    """Add a farm, or replace the one of that name."""

    farm: Farm

    def apply(self, now: Configuration) -> Configuration:
        missing = [name for name in self.farm.backends if name not in now.backends]
        if missing:
            lines = [f"Backend '{name}' not found" for name in missing]
            raise ProxyError(
                "\n".join([*lines, "Farm not inserted due to at least one missing Backend"])
            )
        if len(self.farm.backends) > limits.MAX_PROXY_FARM:
            raise ProxyError(f"A farm has at most {limits.MAX_PROXY_FARM} backends.")
        members = tuple(dict.fromkeys(self.farm.backends))
        farm = replace(self.farm, backends=members)
        return replace(now, farms=with_member(now.farms, farm.name, farm))


class PartitionFarm(OneChange, frozen=True):
    """Add a partition policy to a farm, to prefer some of its backends over others.

    Each policy splits the backends into tiers, which are tried in order. A new policy subdivides
    the tiers that the farm's earlier policies have made.
    """

    name: str
    policy: str

    def apply(self, now: Configuration) -> Configuration:
        old = now.farms.get(self.name)
        if old is None:
            raise ProxyError(f"Farm '{self.name}' not found")
        new = replace(old, partitions=tuple(dict.fromkeys([*old.partitions, self.policy])))
        return replace(now, farms=with_member(now.farms, self.name, new))


class DeleteFarm(OneChange, frozen=True):
    """Delete a farm.

    Vhosts that are mapped to the farm keep that mapping. Their new sessions are refused until a
    farm of that name is added again.
    """

    name: str

    def apply(self, now: Configuration) -> Configuration:
        if self.name not in now.farms:
            raise ProxyError(f"Farm '{self.name}' not found")
        return replace(now, farms=without(now.farms, self.name))


class Map(OneChange, frozen=True):
    """Set the backend or farm to which a vhost's new sessions go."""

    vhost: str
    target: Target

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, maps=with_member(now.maps, self.vhost, self.target))


class Unmap(OneChange, frozen=True):
    """Remove a vhost's mapping, if any. Its new sessions then go to the default farm or backend."""

    vhost: str

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, maps=without(now.maps, self.vhost))


class SetDefault(OneChange, frozen=True):
    """Set the backend or farm for vhosts that are not mapped to one. None removes that default."""

    target: Target | None

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, default=self.target)


class SetDatacenter(OneChange, frozen=True):
    """Set the proxy's data centre."""

    name: str

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, datacenter=self.name)


class SetPaused(OneChange, frozen=True):
    """Pause or unpause a vhost.

    While the vhost is paused, its new sessions wait in their handshake. Unpausing connects the
    waiting sessions, and ends those that were open already.
    """

    vhost: str
    paused: bool

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, vhosts=with_member(now.vhosts, self.vhost, self.paused))


# --- listening and TLS ------------------------------------------------------------------------


MAX_PROXY_LISTENERS: Final = 256
"""Maximum number of listeners. Each is a socket in every worker."""


class StartListening(OneChange, frozen=True):
    """Add a listener."""

    listener: Listener

    def apply(self, now: Configuration) -> Configuration:
        new = self.listener
        for old in now.listeners:
            if old == new:
                return now
            if old.key == new.key or (old.port == new.port and "" in (old.address, new.address)):
                raise ProxyError(
                    f"The proxy listens on port {old.port} already, at "
                    f"{old.address or 'every address'}: LISTEN STOP {old.port} first."
                )
        if len(now.listeners) >= MAX_PROXY_LISTENERS:
            raise ProxyError(f"The proxy listens on {MAX_PROXY_LISTENERS} ports at most.")
        return in_order(replace(now, listeners=(*now.listeners, new)))


class StopListening(OneChange, frozen=True):
    """Stop listening on a port (at one address) or, without a port, on all ports."""

    port: int | None = None
    address: str | None = None

    def apply(self, now: Configuration) -> Configuration:
        def stays(listener: Listener) -> bool:
            other_port = self.port is not None and listener.port != self.port
            return other_port or (self.address is not None and listener.address != self.address)

        kept = tuple(listener for listener in now.listeners if stays(listener))
        if self.port is not None and kept == now.listeners:
            place = f"{self.address} port {self.port}" if self.address else f"port {self.port}"
            raise ProxyError(f"Not listening on {place}.")
        return replace(now, listeners=kept)


def _with_tls(now: Configuration, side: Side, **members: object) -> Configuration:
    return replace(now, **{side: replace(getattr(now, side), **members)})


class SetTlsFile(OneChange, frozen=True):
    """Set the path of one TLS file, for connections from clients (ingress) or to brokers
    (egress).
    """

    rereads = True
    side: Side
    member: TlsFile
    path: str

    def apply(self, now: Configuration) -> Configuration:
        return _with_tls(now, self.side, **{self.member: self.path})


class SetVerify(OneChange, frozen=True):
    """Set how the proxy verifies the certificates of clients (ingress) or brokers (egress)."""

    side: Side
    modes: tuple[VerifyMode, ...]

    def apply(self, now: Configuration) -> Configuration:
        return _with_tls(now, self.side, verify=tuple(dict.fromkeys(self.modes)))


class ResetTls(OneChange, frozen=True):
    """Reset the TLS settings for clients (ingress) or brokers (egress) to the defaults."""

    side: Side

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, **{self.side: TlsSettings()})


class SetCiphers(OneChange, frozen=True):
    """Set the TLS 1.2 cipher suites for clients (ingress) or brokers (egress).

    `ciphers` is in OpenSSL's format.
    """

    side: Side
    ciphers: str

    def apply(self, now: Configuration) -> Configuration:
        return _with_tls(now, self.side, ciphers=self.ciphers)


MAX_PROXY_CERTIFICATES: Final = 1024
"""Maximum number of server names (SNI) with their own certificate. Each needs a TLS context of some
50 kB in every worker."""


class AddCertificate(OneChange, frozen=True):
    """Set the certificate for clients that ask for this server name."""

    rereads = True
    certificate: Certificate

    def apply(self, now: Configuration) -> Configuration:
        old = now.ingress.certificates
        kept = [one for one in old if one.server_name != self.certificate.server_name]
        if len(kept) >= MAX_PROXY_CERTIFICATES:
            raise ProxyError(
                f"At most {MAX_PROXY_CERTIFICATES} server names can have a certificate."
            )
        certificates = (*kept, self.certificate)
        return in_order(replace(now, ingress=replace(now.ingress, certificates=certificates)))


class DeleteCertificate(OneChange, frozen=True):
    """Remove the certificate for a server name (SNI).

    Clients that ask for that name then get the default certificate.
    """

    server_name: str

    def apply(self, now: Configuration) -> Configuration:
        old = now.ingress.certificates
        kept = tuple(one for one in old if one.server_name != self.server_name)
        if kept == old:
            raise ProxyError(f"No certificate for server name '{self.server_name}'")
        return replace(now, ingress=replace(now.ingress, certificates=kept))


# --- authentication and limits -------------------------------------------------------------------


class SetLimit(OneChange, frozen=True):
    """Set a limit of one vhost or, without a vhost, the default. None removes it."""

    kind: LimitKind
    vhost: str | None
    value: int | None

    def apply(self, now: Configuration) -> Configuration:
        if self.value is not None:
            check_limit(self.kind, self.value)
        old = now.limits.get(self.kind, Limit())
        if self.vhost is None:
            new = replace(old, default=self.value)
        elif self.value is None:
            new = replace(old, vhosts=without(old.vhosts, self.vhost))
        else:
            new = replace(old, vhosts=with_member(old.vhosts, self.vhost, self.value))
        kinds = {kind: limit for kind, limit in now.limits.items() if kind != self.kind}
        if new != Limit():
            kinds[self.kind] = new
        return replace(now, limits=kinds)


class SetAuth(OneChange, frozen=True):
    """Set the authentication service that is asked about each new session. None removes it."""

    service: AuthService | None

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, auth=self.service)


class SetExternal(OneChange, frozen=True):
    """Map the name in a client's certificate to a user of the broker. None removes the mapping."""

    certificate: str
    user: ExternalUser | None

    def apply(self, now: Configuration) -> Configuration:
        if self.user is not None:
            return replace(now, external=with_member(now.external, self.certificate, self.user))
        if self.certificate not in now.external:
            raise ProxyError(f"No user for certificate '{self.certificate}'")
        return replace(now, external=without(now.external, self.certificate))


# --- sealing ----------------------------------------------------------------------------------


class SetSealingIdentity(OneChange, frozen=True):
    """Set the identity that encrypts and decrypts messages, and the source of key records."""

    rereads = True
    identity: str
    keys: str

    def apply(self, now: Configuration) -> Configuration:
        return _with_sealing(now, identity=self.identity, keys=self.keys)


class SetPublishRule(OneChange, frozen=True):
    """Add a rule for encrypting published messages, or replace the rule with the same name.

    If `before` names another rule, the new rule is put in front of that one. Otherwise a replaced
    rule keeps its position, and a new rule goes to the end.
    """

    rule: PublishRule
    before: str = ""

    def apply(self, now: Configuration) -> Configuration:
        old, new = _sealing(now).publish, self.rule
        names = [one.name for one in old]
        if self.before:
            if self.before not in names:
                raise ProxyError(f"There is no publish rule '{self.before}'.")
            others = [one for one in old if one.name != new.name]
            at = [one.name for one in others].index(self.before) if self.before != new.name else 0
            rules = (*others[:at], new, *others[at:])
        elif new.name in names:
            rules = tuple(new if one.name == new.name else one for one in old)
        else:
            rules = (*old, new)
        for one in rules[: rules.index(new)]:
            if shadows(one, new):
                raise ProxyError(
                    f"The rule '{one.name}' comes first, and matches all that '{new.name}' would: "
                    f"put the new one in front, with BEFORE {one.name}."
                )
        return _with_sealing(now, publish=rules, vhost=new.vhost)


class SetConsumeRule(OneChange, frozen=True):
    """Add a rule for decrypting a queue's messages, or replace the rule with the same pattern.

    The first matching rule counts. So if an existing rule matches all of the new rule's queues, the
    new rule is inserted before it. Otherwise the new rule is appended.
    """

    rule: ConsumeRule

    def apply(self, now: Configuration) -> Configuration:
        old, new = _sealing(now).consume, self.rule
        key = new.vhost, new.queue
        if all((one.vhost, one.queue) != key for one in old):
            at = next((at for at, one in enumerate(old) if shadows_queues(one, new)), len(old))
            rules = (*old[:at], new, *old[at:])
        else:
            rules = tuple(new if (one.vhost, one.queue) == key else one for one in old)
        return _with_sealing(now, consume=rules, vhost=new.vhost)


class DeletePublishRule(OneChange, frozen=True):
    """Delete a rule for encrypting published messages."""

    name: str

    def apply(self, now: Configuration) -> Configuration:
        old = _sealing(now).publish
        rules = tuple(one for one in old if one.name != self.name)
        if rules == old:
            raise ProxyError(f"There is no publish rule '{self.name}'.")
        return _with_sealing(now, publish=rules)


class DeleteConsumeRule(OneChange, frozen=True):
    """Delete a rule for decrypting a queue's messages."""

    vhost: str
    queue: str

    def apply(self, now: Configuration) -> Configuration:
        old = _sealing(now).consume
        rules = tuple(one for one in old if (one.vhost, one.queue) != (self.vhost, self.queue))
        if rules == old:
            raise ProxyError(f"There is no consume rule for '{self.queue}' in '{self.vhost}'.")
        return _with_sealing(now, consume=rules)


class StopSealing(OneChange, frozen=True):
    """Delete a virtual host's encryption rules, and forward its messages unchanged."""

    vhost: str

    def apply(self, now: Configuration) -> Configuration:
        old = _sealing(now)
        if self.vhost not in old.vhosts:
            raise ProxyError(f"Messages of '{self.vhost}' are not sealed.")
        return _with_sealing(
            now,
            publish=tuple(one for one in old.publish if one.vhost != self.vhost),
            consume=tuple(one for one in old.consume if one.vhost != self.vhost),
            only=tuple(name for name in old.only if name != self.vhost),
        )


class RequireRules(OneChange, frozen=True):
    """Make a virtual host refuse every publish that matches no encryption rule.

    If the virtual host has no rules, all publishes in it are refused.
    """

    vhost: str

    def apply(self, now: Configuration) -> Configuration:
        return _with_sealing(now, vhost=self.vhost)


class SetSealingStrict(OneChange, frozen=True):
    """Set whether to refuse sessions and consumers whose vhost or queue has no encryption rule."""

    strict: bool

    def apply(self, now: Configuration) -> Configuration:
        return _with_sealing(now, strict=self.strict)


class SetSealingClient(OneChange, frozen=True):
    """Set whether a client on another machine may use a virtual host that has encryption rules.

    `certificate` is the common name in the client's certificate.
    """

    vhost: str
    certificate: str
    allowed: bool

    def apply(self, now: Configuration) -> Configuration:
        clients = _sealing(now).clients
        names = {*clients.get(self.vhost, ()), self.certificate}
        if not self.allowed:
            names.remove(self.certificate)
        kept = with_member(clients, self.vhost, tuple(sorted(names)))
        return _with_sealing(now, clients=kept if names else without(clients, self.vhost))


class SetOpenHeader(OneChange, frozen=True):
    """Set whether a message header is also sent unencrypted, so that RabbitMQ can route by it."""

    name: str
    readable: bool

    def apply(self, now: Configuration) -> Configuration:
        names = {*_sealing(now).open_headers, self.name}
        if not self.readable:
            names.remove(self.name)
        return _with_sealing(now, open_headers=tuple(sorted(names)))


def _sealing(now: Configuration) -> SealingSettings:
    return now.sealing or SealingSettings()


def _with_sealing(now: Configuration, vhost: str = "", **members: object) -> Configuration:
    """Return the configuration with the encryption settings in `members` replaced.

    If `vhost` is given, the proxy from now on refuses every publish in that vhost that matches no
    encryption rule. That stays so even after the vhost's last rule is deleted.
    """
    new = replace(_sealing(now), **members)
    if vhost and vhost not in new.only:
        new = replace(new, only=(*new.only, vhost))
    check_sealing(new)
    return replace(now, sealing=None if new == SealingSettings() else new)


def check_sealing(settings: SealingSettings) -> None:
    """Raise `ProxyError` if the encryption rules have no identity to use, or have invalid names."""
    if (settings.publish or settings.consume) and not (settings.identity and settings.keys):
        raise ProxyError("Rules need an identity first: SEAL IDENTITY directory keys.")
    check_names([rule.name for rule in settings.publish])
    check_names([rule.queue for rule in settings.consume])
    for rule in settings.publish:
        for receiver in rule.receivers:
            if not ids.is_receiver(receiver):
                raise ProxyError(f"'{receiver}' is not a valid name of a client or group.")


# --- the proxy itself -------------------------------------------------------------------------


class SetTimeout(OneChange, frozen=True):
    """Set the timeout of one phase of a session, in seconds. None restores the default."""

    name: str
    seconds: float | None

    def apply(self, now: Configuration) -> Configuration:
        if self.seconds is None:
            return replace(now, timeouts=without(now.timeouts, self.name))
        return replace(now, timeouts=with_member(now.timeouts, self.name, self.seconds))


MAX_PROXY_STATSD: Final = 16
"""Maximum number of statsd destinations. Each gets all statistics every second."""


class SetStatsd(OneChange, frozen=True):
    """Add a statsd destination; None removes all destinations."""

    destination: Destination | None

    def apply(self, now: Configuration) -> Configuration:
        if self.destination is None:
            return replace(now, statsd=None)
        places = tuple(dict.fromkeys((*now.statsd_places, self.destination)))
        if len(places) > MAX_PROXY_STATSD:
            raise ProxyError(f"Statistics are sent to {MAX_PROXY_STATSD} hosts at most.")
        return replace(now, statsd=places if len(places) > 1 else places[0])


class SetPerSource(OneChange, frozen=True):
    """Set whether statistics are also sent for each client's machine."""

    enabled: bool

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, per_source=self.enabled)


class SetMetrics(OneChange, frozen=True):
    """Set the address of the metrics page for Prometheus. None turns the page off."""

    destination: Destination | None

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, metrics=self.destination)


class SetHostnames(OneChange, frozen=True):
    """Set whether clients are named by reverse DNS."""

    enabled: bool

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, hostnames=self.enabled)


class SetLog(OneChange, frozen=True):
    """Set the verbosity of one log output: 0 fatal … 5 trace."""

    sink: LogSink
    level: Verbosity

    def apply(self, now: Configuration) -> Configuration:
        return replace(now, **{f"{self.sink}_level": self.level})


class ReplaceAll(OneChange, frozen=True):
    """Replace the whole configuration (``CONFIG RELOAD``)."""

    rereads = True
    configuration: Configuration

    def apply(self, now: Configuration) -> Configuration:
        return self.configuration


if TYPE_CHECKING:
    Change = OneChange
else:
    # At run time, `Change` is the union of all subclasses, so that msgspec can decode any of them
    # by its tag.
    Change = reduce(or_, OneChange.__subclasses__())
