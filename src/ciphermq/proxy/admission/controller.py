"""Whether a client is admitted.

In this order: is its virtual host mapped anywhere? Is it paused? What does the authentication
service say, or which user does the client's certificate stand for? Is there room within the limits?
What is the client's name?
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from ciphermq import textfile
from ciphermq.errors import ChannelLost
from ciphermq.proxy import limits
from ciphermq.proxy.admission.auth import Authenticator
from ciphermq.proxy.admission.rates import CAPS, RATES, LimitDecision
from ciphermq.proxy.admission.requests import Admission, ConnectionRequest, Credentials, Refusal
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.ipc import MessagePipe
from ciphermq.proxy.messages import Closed, Held, MayOpen
from ciphermq.proxy.model import Configuration, ExternalUser
from ciphermq.telemetry import get_logger

if TYPE_CHECKING:
    from ciphermq.proxy.sealing.service import SealingService

_log = get_logger("proxy.session")


class ClientRules(NamedTuple):
    """What the configuration says about the clients of one virtual host."""

    mapped: bool
    paused: bool
    limited: bool
    """Whether the supervisor must be asked about each client: it counts over all workers."""
    admission: Admission
    """What a client is granted if neither authentication nor reverse DNS adds anything."""


class ClientRulesByVhost(dict[str, ClientRules]):
    """One configuration's rules, worked out when the first client of a virtual host comes."""

    def __init__(self, configuration: Configuration) -> None:
        super().__init__()
        self._configuration = configuration

    def __missing__(self, vhost: str) -> ClientRules:
        now = self._configuration
        rules = ClientRules(
            now.target(vhost) is not None,
            now.paused(vhost),
            any(now.limit(kind, vhost) is not None for kind in (*CAPS, *RATES)),
            Admission(
                data_rate=now.limit("data_rate", vhost),
                data_rate_alarm=now.limit("data_rate_alarm", vhost),
            ),
        )
        if len(self) >= limits.PROXY_VHOSTS:  # clients choose the names
            self.clear()
        self[vhost] = rules
        return rules


class AdmissionController:
    """Admits the clients of one worker. All of it is for the event loop's thread."""

    def __init__(self, configuration: Configuration, supervisor: MessagePipe) -> None:
        self.hostnames = Hostnames()
        self._configuration = configuration
        self._rules = ClientRulesByVhost(configuration)
        self._supervisor = supervisor
        self._unpaused: dict[str, asyncio.Event] = {}
        """By virtual host that is paused: set when it is no longer."""
        self._admitted: Counter[str] = Counter()
        self._vhosts: dict[int, str] = {}
        """The virtual host of each session that counts towards its limits."""
        self._asking: dict[int, asyncio.Future[LimitDecision]] = {}
        """By session: what was asked of the supervisor, until the answer was read."""
        self._authenticator: Authenticator | None = None
        self._closing: set[asyncio.Task[None]] = set()
        self.sealing: SealingService | None = None
        """What seals and opens messages now; None where no virtual host has rules for that."""
        self._logs_clients = False
        """Whether the log's level has a line for each client."""
        self.update(configuration)

    def update(self, configuration: Configuration) -> None:
        """Use this configuration from now on; clients of virtual hosts that are no longer paused go
        on."""
        before, self._configuration = self._configuration, configuration
        self._rules = ClientRulesByVhost(configuration)
        self._logs_clients = _log.isEnabledFor(logging.INFO)
        for vhost in [vhost for vhost in self._unpaused if not configuration.paused(vhost)]:
            self._unpaused.pop(vhost).set()
        service = self._authenticator.service if self._authenticator is not None else None
        if service != configuration.auth:
            self._replace_authenticator()
        if configuration.limits != before.limits:
            held = {vhost: n for vhost, n in self._admitted.items() if self._rules[vhost].limited}
            self._supervisor.tell(Held(held))

    async def admit(
        self,
        request: ConnectionRequest,
        number: int,
        held: Callable[[], AbstractContextManager[None]],
    ) -> Admission:
        """Admit a client, whose session has this `number` until `release`. Raises `Refusal`.

        While the virtual host is paused the client waits, within ``with held():``. To be cancelled
        when the client leaves meanwhile.
        """
        vhost = request.vhost
        if self._logs_clients:
            _log.info(
                f'Starting connection for: connectionName="{request.connection_name}" '
                f"tlsEnabled={'secure' if request.tls else 'insecure'}",
                vhost=vhost,
                session=number,
            )
        if not self._rules[vhost].mapped:
            raise Refusal(methods.NOT_ALLOWED, f"NOT_ALLOWED - vhost '{vhost}' is not mapped")
        while self._rules[vhost].paused:
            unpaused = self._unpaused.setdefault(vhost, asyncio.Event())
            with held():
                await unpaused.wait()
        replaced = None
        if self._authenticator is not None or request.mechanism == "EXTERNAL":
            replaced = await self._authenticate(request)
        self._admitted[vhost] += 1
        self._vhosts[number] = vhost
        if self._rules[vhost].limited:
            await self._check_limits(vhost, number)
        name = None
        if self._configuration.hostnames:
            name = await self.hostnames.name(request.client)
        admission = self._rules[vhost].admission
        if replaced is None and name is None:
            return admission
        return replace(
            replaced or admission,
            client_name=name,
            data_rate=admission.data_rate,
            data_rate_alarm=admission.data_rate_alarm,
        )

    def release(self, number: int) -> None:
        """The session has ended, admitted or not."""
        asking = self._asking.pop(number, None)
        if asking is None:
            self._uncount_and_tell(number)
        else:
            # The supervisor may refuse this client, and would then count one too few if it were
            # told that the client has left.
            asking.add_done_callback(partial(self._on_late_answer, number))

    async def _authenticate(self, request: ConnectionRequest) -> Admission:
        external = request.mechanism == "EXTERNAL"
        name = request.certificate_name
        if external and name is None:
            raise _denial("EXTERNAL needs a client certificate")
        if self._authenticator is not None:
            proof = name.encode() if external and name is not None else None
            admission = await self._authenticator.admit(request, proof)
            if admission.mechanism is not None or not external:
                return admission
        else:
            admission = Admission()
        if not external or name is None:
            return admission
        # The client's EXTERNAL must never reach the broker: to it, the certificate of the TLS
        # connection is the proxy's own, and the client would be whoever the proxy is.
        user = self._configuration.external.get(name)
        if user is None:
            raise _denial(f"certificate '{name}' stands for no user")
        return replace(admission, mechanism="PLAIN", credentials=_plain(user))

    async def _check_limits(self, vhost: str, number: int) -> None:
        asking = self._asking[number] = self._supervisor.ask(MayOpen(vhost))
        try:
            decision = await asyncio.shield(asking)
        except ChannelLost as error:
            self._asking.pop(number, None)
            self._uncount(number)
            raise Refusal(
                methods.CONNECTION_FORCED, "CONNECTION_FORCED - the proxy is ending"
            ) from error
        self._asking.pop(number, None)
        for sentence in decision.alarms:
            _log.warning(sentence, vhost=vhost, session=number)
        if decision.refusal:
            self._uncount(number)
            _log.info(decision.refusal, vhost=vhost, session=number)
            raise Refusal(methods.RESOURCE_ERROR, f"RESOURCE_ERROR - {decision.refusal}", "limited")

    def _on_late_answer(self, number: int, asking: asyncio.Future[LimitDecision]) -> None:
        if asking.cancelled() or asking.exception() or asking.result().refusal:
            self._uncount(number)
        else:
            self._uncount_and_tell(number)

    def _uncount_and_tell(self, number: int) -> None:
        vhost = self._uncount(number)
        if vhost is not None and self._rules[vhost].limited:
            self._supervisor.tell(Closed(vhost))

    def _uncount(self, number: int) -> str | None:
        vhost = self._vhosts.pop(number, None)
        if vhost is not None:
            self._admitted[vhost] -= 1
            if not self._admitted[vhost]:
                self._admitted.pop(vhost)
        return vhost

    def _replace_authenticator(self) -> None:
        old, service = self._authenticator, self._configuration.auth
        self._authenticator = Authenticator(service) if service is not None else None
        if old is not None:
            # Whom it is just asked about shall have its answer.
            task = asyncio.get_running_loop().create_task(old.close(limits.PROXY_AUTH_TIMEOUT))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


def _denial(sentence: str) -> Refusal:
    return Refusal(methods.ACCESS_REFUSED, f"ACCESS_REFUSED - {sentence}", "denied")


def _plain(user: ExternalUser) -> Credentials:
    """What a client with this user's password would send."""
    try:
        with textfile.open_text(Path(user.password_file)) as lines:
            password = textfile.first_line(lines)
    except (OSError, UnicodeDecodeError) as error:
        _log.error("password file", path=user.password_file, reason=str(error))
        raise _denial(f"the password of user '{user.user}' can't be read at the proxy") from error
    return Credentials(b"\0" + user.user.encode() + b"\0" + password.encode())


PROXY_NAMES_AT_ONCE: Final = 2
"""Host names that are looked up at a time. The resolver has four threads, and backends need it,
too."""


class Hostnames:
    """The names of clients' machines, by reverse DNS.

    No client waits long for its name: what isn't known in time is called by its address, and asked
    for again later. Answers are kept for a while, and only so many.
    """

    def __init__(self) -> None:
        self._known: OrderedDict[str, tuple[str, float]] = OrderedDict()
        self._asking: dict[str, asyncio.Task[str]] = {}

    def known(self, address: str) -> str:
        """The address's name, if it is known already, or else the address."""
        return self._known.get(address, (address, 0.0))[0]

    async def name(self, address: str) -> str:
        """The address's name, or the address when there is none or it takes too long."""
        loop = asyncio.get_running_loop()
        known = self._known.get(address)
        if known is not None and known[1] > loop.time():
            return known[0]
        task = self._asking.get(address)
        if task is None:
            # Each one holds a thread of the resolver for as long as DNS likes.
            if len(self._asking) >= PROXY_NAMES_AT_ONCE:
                return self.known(address)
            task = loop.create_task(self._ask(address))
            self._asking[address] = task
            task.add_done_callback(lambda _: self._asking.pop(address, None))
        # The question goes on when this client doesn't wait for it any longer: the next one gains.
        await asyncio.wait([task], timeout=limits.PROXY_NAME_TIMEOUT)
        return self.known(address)

    async def _ask(self, address: str) -> str:
        loop = asyncio.get_running_loop()
        try:
            name, _ = await loop.getnameinfo((address, 0), socket.NI_NAMEREQD)
        except OSError:
            name = address
        self._known[address] = name, loop.time() + limits.PROXY_NAME_LIFETIME
        self._known.move_to_end(address)
        while len(self._known) > limits.PROXY_SOURCES:
            self._known.popitem(last=False)
        return name
