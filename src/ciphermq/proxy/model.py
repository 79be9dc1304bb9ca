"""The proxy's configuration: one immutable value, the same in every process.

`Change.apply` returns a new `Configuration`, and never modifies the current one. So a refused
change has no effect, and a session can keep the configuration that it started with. The supervisor
sends a worker the whole configuration when the worker starts, and after that sends it each change
to apply.

A vhost may be mapped to a farm or backend that doesn't exist yet, since commands come from many
scripts in any order. The proxy refuses that vhost's sessions, and names what is missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final, Literal

import msgspec
from msgspec.structs import replace

from ciphermq.amqp.limits import AMQP_MAX_AGE
from ciphermq.proxy import limits as proxy_limits
from ciphermq.proxy.addresses import is_ip_address
from ciphermq.proxy.members import changed_names

LimitKind = Literal[
    "conn_rate",
    "conn_rate_alarm",
    "data_rate",
    "data_rate_alarm",
    "connections",
    "connections_alarm",
]
"""The kinds of limit on a vhost: new connections a second, bytes a second from a client, and
concurrent connections. Above a limit, the proxy refuses the connection or slows the client down.
Above an `_alarm` limit, it only logs a warning.
"""

Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]
Verbosity = Annotated[int, msgspec.Meta(ge=0, le=5)]
"""A log level, from 0 (only fatal errors) to 5 (trace)."""

VerifyMode = Literal["none", "peer", "fail_if_no_peer_cert", "client_once"]
SessionAct = Literal["pause", "unpause", "disconnect_graceful", "force_disconnect"]
VhostAct = Literal["backend_disconnect", "force_disconnect"]
Side = Literal["ingress", "egress"]

DEFAULT_SELECTOR = "round-robin"


class _Setting(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The base class of the configuration's parts. They are immutable, and refuse unknown keys."""


class Backend(_Setting, frozen=True, kw_only=True):
    """The immutable settings of one broker behind the proxy.

    Attributes:
        name: The name that `BACKEND ADD` gave it, which is unique within the proxy.
        datacenter: The name of its data centre.
        host: Its host name or IP address, as configured.
        port: Its AMQP port.
        address: The IP address of `host` that sessions connect to. Empty with `dns`, or if the name
            has had no address yet.
        dns: With true, `host` is looked up for each session. With false, it is looked up only when
            the backend is added or loaded. If not set, it is also looked up after a failure.
        proxy_protocol: The version of the PROXY header that the proxy sends first; 0 for none.
        tls: Whether the proxy connects to it with TLS.
        drained: Whether it gets no new sessions. Existing ones continue.
    """

    name: str
    datacenter: str
    host: str
    port: Port
    address: str = ""
    dns: bool | None = None
    proxy_protocol: Literal[0, 1, 2] = 0
    tls: bool = False
    drained: bool = False

    @property
    def follows_name(self) -> bool:
        """Whether `host` is a name that is looked up again when `address` has failed."""
        return self.dns is None and not is_ip_address(self.host)


class Farm(_Setting, frozen=True, kw_only=True):
    """A group of backends that serve the same virtual hosts.

    `partitions` names the policies that divide the backends into tiers, which are tried one after
    another. `selector` names the rule that orders the backends within a tier.
    """

    name: str
    selector: str = DEFAULT_SELECTOR
    backends: tuple[str, ...] = ()
    partitions: tuple[str, ...] = ()


class Target(_Setting, frozen=True):
    """The farm or backend to which a vhost's sessions are sent."""

    kind: Literal["backend", "farm"]
    name: str


class Listener(_Setting, frozen=True, kw_only=True):
    """A listening socket. An empty `address` means all IPv4 and IPv6 addresses.

    With `proxy_header`, every connection must begin with a PROXY header (v1 or v2), and the proxy
    trusts the client's address in it.
    """

    port: Port
    address: str = ""
    secure: bool = False
    proxy_header: bool = False

    @property
    def key(self) -> tuple[int, str]:
        """The port and address, which identify the listener."""
        return self.port, self.address


class Certificate(_Setting, frozen=True, kw_only=True):
    """A certificate chain and its key, both PEM files, for one server name (SNI).

    `server_name` is in lower case. In ``*.example.org``, the ``*`` matches any one label.
    """

    server_name: str
    chain_file: str
    key_file: str


class TlsSettings(_Setting, frozen=True, kw_only=True):
    """TLS settings towards clients (ingress) or brokers (egress). An empty path means unset.

    The commands KEY_FILE and RSA_KEY_FILE both set `key_file`. `certificates` (ingress only) are
    chosen by the server name that the client asks for. Without `verify`, brokers' certificates are
    verified, and clients' are not.
    """

    key_file: str = ""
    chain_file: str = ""
    dh_file: str = ""
    ca_file: str = ""
    verify: tuple[VerifyMode, ...] = ()
    ciphers: str = ""
    certificates: tuple[Certificate, ...] = ()


class Limit(_Setting, frozen=True, kw_only=True):
    """One kind of limit: a default for all vhosts, and overrides for single vhosts."""

    default: int | None = None
    vhosts: Mapping[str, int] = {}

    def of(self, vhost: str) -> int | None:
        own = self.vhosts.get(vhost)
        return self.default if own is None else own


class AuthService(_Setting, frozen=True):
    """An HTTP service that is asked about every new session."""

    host: str
    port: Port
    target: str


class ExternalUser(_Setting, frozen=True):
    """A broker account that the proxy uses for a client that logs in with a certificate.

    Such a client uses the SASL mechanism EXTERNAL, and has no password of its own. `password_file`
    names a file whose first line is the password. So the configuration contains no secret when it
    is printed or saved.
    """

    user: str
    password_file: str


class Destination(_Setting, frozen=True):
    """The host and port of a statsd server or of the metrics page."""

    host: str
    port: Port


class PublishRule(_Setting, frozen=True, kw_only=True):
    """A rule that says who can decrypt the messages published to an exchange and routing key.

    `exchange` may contain ``*`` for any characters, and is empty for the default exchange.
    `routing_key` is a pattern as in a topic exchange. A rule has either `receivers`, or `plain`
    to send its messages unencrypted. With `signed`, each message has its own signature.
    """

    name: str
    vhost: str
    exchange: str
    routing_key: str
    receivers: tuple[str, ...] = ()
    signed: bool = False
    plain: bool = False


class ConsumeRule(_Setting, frozen=True, kw_only=True):
    """A rule that says which sealed messages a queue's consumers accept: only those that one of the
    `senders` has sealed under one of the publish `rules`.

    `queue` may have ``*`` for any characters. Messages that are not sealed are refused, unless
    `required` is false. Messages that were sent directly to another queue are refused, unless
    `unchanged` is false; if it is true, so are all that came by another route. `signed` refuses
    sealed messages without their own signature. `max_age` refuses messages older than that many
    seconds; 0 means no limit. `refused` names the queue that gets the refused messages; for a queue
    ``orders``, the default is ``orders.refused``. `other_vhosts` lists further virtual hosts whose
    messages are accepted, because a shovel or federation brings them here.
    """

    vhost: str
    queue: str
    rules: tuple[str, ...]
    senders: tuple[str, ...]
    required: bool | None = None
    signed: bool = False
    unchanged: bool | None = None
    max_age: Annotated[int, msgspec.Meta(ge=0)] = AMQP_MAX_AGE
    refused: str = ""
    other_vhosts: tuple[str, ...] = ()

    @property
    def requires_seals(self) -> bool:
        return self.required is not False


class SealingSettings(_Setting, frozen=True, kw_only=True):
    """Settings for sealing and opening messages. `identity` is the directory of the proxy's
    identity; `keys` is where key records come from: a folder, a web address or a broker's URL.
    Relative paths start at the proxy's working directory.

    A proxy with an identity refuses sessions in virtual hosts without rules, and consumers of
    queues without a rule, unless `strict` is false. If it is true, so does a proxy without an
    identity. The virtual hosts listed in `only` refuse each publish that matches no rule, so
    without rules they refuse them all. `clients` names, by virtual host, the certificates that may
    connect from other machines. `open_headers` names the headers that are also sent unencrypted,
    for exchanges that route by them.
    """

    identity: str = ""
    keys: str = ""
    publish: tuple[PublishRule, ...] = ()
    """The rules for encrypting published messages. The first rule that matches applies."""
    consume: tuple[ConsumeRule, ...] = ()
    only: tuple[str, ...] = ()
    clients: Mapping[str, tuple[str, ...]] = {}
    open_headers: tuple[str, ...] = ()
    strict: bool | None = None

    @property
    def is_strict(self) -> bool:
        """Whether nothing passes without a rule."""
        return bool(self.identity) if self.strict is None else self.strict

    def of(self, vhost: str) -> SealingSettings:
        """Return the settings that concern one virtual host."""
        return replace(
            self,
            publish=tuple(rule for rule in self.publish if rule.vhost == vhost),
            consume=tuple(rule for rule in self.consume if rule.vhost == vhost),
            only=tuple(name for name in self.only if name == vhost),
            clients={vhost: self.clients[vhost]} if vhost in self.clients else {},
            strict=self.is_strict,
        )

    def by_vhost(self) -> dict[str, SealingSettings]:
        """Return the result of `of` for each of `vhosts`, in one pass over the rules."""
        publish: defaultdict[str, list[PublishRule]] = defaultdict(list)
        consume: defaultdict[str, list[ConsumeRule]] = defaultdict(list)
        for rule in self.publish:
            publish[rule.vhost].append(rule)
        for other in self.consume:
            consume[other.vhost].append(other)
        only = set(self.only)
        return {
            vhost: replace(
                self,
                publish=tuple(publish[vhost]),
                consume=tuple(consume[vhost]),
                only=(vhost,) if vhost in only else (),
            ).of(vhost)
            for vhost in self.vhosts
        }

    @property
    def vhosts(self) -> frozenset[str]:
        """The virtual hosts whose messages the proxy encrypts or decrypts."""
        published = {*self.only, *(rule.vhost for rule in self.publish)}
        return frozenset(published.union(rule.vhost for rule in self.consume))

    def outdates(self, before: SealingSettings, vhosts: Iterable[str]) -> set[str]:
        """Return those `vhosts` whose sessions must reconnect when these settings replace `before`.

        A session keeps the encryption rules that it started with. Without a reconnect, a session
        that is older than its vhost's first rule would continue in plaintext.
        """
        old, new = before.by_vhost(), self.by_vhost()
        sealed, tightened = old.keys() | new.keys(), self.is_strict and not before.is_strict
        return {
            vhost
            for vhost in set(vhosts)
            if vhost and (old.get(vhost) != new.get(vhost) if vhost in sealed else tightened)
        }


class Configuration(_Setting, frozen=True, kw_only=True):
    """All settings of a proxy, from commands or its file."""

    datacenter: str = ""
    backends: Mapping[str, Backend] = {}
    farms: Mapping[str, Farm] = {}
    maps: Mapping[str, Target] = {}
    default: Target | None = None
    listeners: tuple[Listener, ...] = ()
    ingress: TlsSettings = TlsSettings()
    egress: TlsSettings = TlsSettings()
    vhosts: Mapping[str, bool] = {}
    """Whether each vhost is paused. A vhost is listed once it has ever been paused or unpaused."""
    limits: Mapping[LimitKind, Limit] = {}
    auth: AuthService | None = None
    external: Mapping[str, ExternalUser] = {}
    """Broker users, by the common name of the client's certificate."""
    timeouts: Mapping[str, float] = {}
    """Timeouts in seconds. Unset ones have the defaults of `ProxyTimeouts`."""
    statsd: Destination | tuple[Destination, ...] | None = None
    """Where statistics are sent. A single destination is a table in the file, not a list."""
    per_source: bool = False
    metrics: Destination | None = None
    hostnames: bool = False
    """Whether clients are named by reverse DNS instead of by address (``MAPHOSTNAME DNS``)."""
    sealing: SealingSettings | None = None
    console_level: Verbosity | None = None
    """The console's log level, or None to keep the level from the command line."""
    file_level: Verbosity | None = None

    @property
    def statsd_places(self) -> tuple[Destination, ...]:
        if isinstance(self.statsd, Destination):
            return (self.statsd,)
        return self.statsd or ()

    def limit(self, kind: LimitKind, vhost: str) -> int | None:
        limit = self.limits.get(kind)
        return None if limit is None else limit.of(vhost)

    def with_other_limits(self, before: Configuration, vhosts: Collection[str]) -> set[str]:
        """Return those `vhosts` whose limits may differ from their limits in `before`."""
        found: set[str] = set()
        for kind in self.limits.keys() | before.limits.keys():
            old, new = before.limits.get(kind, Limit()), self.limits.get(kind, Limit())
            if old.default != new.default:
                return set(vhosts)
            found.update(name for name in changed_names(old.vhosts, new.vhosts) if name in vhosts)
        return found

    def target(self, vhost: str) -> Target | None:
        """Return the target that the vhost is mapped to, or else the default target."""
        return self.maps.get(vhost, self.default)

    def paused(self, vhost: str) -> bool:
        """Return whether the vhost is paused, so that its new sessions have to wait."""
        return self.vhosts.get(vhost, False)


PROXY_CLIENT_TIMEOUT: Final = 10.0
"""Timeout for each step of the client's handshake, as in RabbitMQ."""

PROXY_ADMISSION_TIMEOUT: Final = 10.0
"""Timeout for deciding whether a client is admitted.

The clients themselves give up after 10 to 60 seconds.
"""

PROXY_PAUSED_HOLD: Final = 600.0
"""How long a new client may wait while its virtual host is paused.

The time is long enough to move the virtual host to another broker.
"""

PROXY_CONNECT_TIMEOUT: Final = 3.0
"""Timeout for connecting to a broker. It allows for one lost SYN, which is retransmitted after a
second."""

PROXY_OPEN_OK_TIMEOUT: Final = 30.0
"""Timeout for a broker's OpenOk. The broker may have to ask its authentication backends first."""

PROXY_CLOSE_OK_TIMEOUT: Final = 5.0
"""Timeout for the CloseOk that answers a Close."""

PROXY_DRAIN: Final = 30.0
"""How long a stopping proxy waits for clients after sending them Close."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyTimeouts:
    """Timeouts in seconds from the beginning of each phase. `Configuration.timeouts` overrides
    them."""

    ingress_tls: float = PROXY_CLIENT_TIMEOUT
    """Timeout for the client's PROXY header, if one is expected, and its TLS handshake."""
    header: float = PROXY_CLIENT_TIMEOUT
    """Timeout for the client's protocol header."""
    start_ok: float = PROXY_CLIENT_TIMEOUT
    tune_ok: float = PROXY_CLIENT_TIMEOUT
    open: float = PROXY_CLIENT_TIMEOUT
    admission: float = PROXY_ADMISSION_TIMEOUT
    """Timeout for admission: the authentication service, reverse DNS and the connection limits."""
    paused_hold: float = PROXY_PAUSED_HOLD
    """How long a new client may wait while its vhost is paused, before it gets Close 320."""
    connect: float = PROXY_CONNECT_TIMEOUT
    """Timeout for looking up one backend's name and connecting to it by TCP."""
    egress_tls: float = proxy_limits.PROXY_BROKER_TIMEOUT
    start: float = proxy_limits.PROXY_BROKER_TIMEOUT
    tune: float = proxy_limits.PROXY_BROKER_TIMEOUT
    open_ok: float = PROXY_OPEN_OK_TIMEOUT
    close_ok: float = PROXY_CLOSE_OK_TIMEOUT
    """Timeout for the answer to the proxy's Close, except when the proxy stops or restarts.

    It also limits the time for writing the remaining bytes when a session ends.
    """
    stall: float = proxy_limits.PROXY_STALL_TIMEOUT
    """How long a peer's machine may acknowledge nothing before the peer is disconnected.

    An idle peer gets a TCP keepalive after the same time. A machine that still sends TCP
    acknowledgements never times out, even if it accepts no data. See `session.liveness`.
    """
    drain: float = PROXY_DRAIN
    """How long clients may take to answer the proxy's Close at exit and restart."""


def in_order(configuration: Configuration) -> Configuration:
    """Return a copy with sorted listeners and certificates, so that equivalent configurations
    compare equal.
    """
    certificates = sorted(configuration.ingress.certificates, key=lambda one: one.server_name)
    return replace(
        configuration,
        listeners=tuple(sorted(configuration.listeners, key=lambda listener: listener.key)),
        ingress=replace(configuration.ingress, certificates=tuple(certificates)),
    )
