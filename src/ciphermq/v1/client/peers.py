"""Lets a client of `cmq/2` exchange keys and messages with clients of CipherMQ 1.x.

1.x keys can only be registered and fetched with the text protocol of 1.x, so each such request
opens its own connection. A hostile broker can send any key, so a key is used only if a person has
pinned its fingerprint.

Messages are sent over `cmq/2`, one per batch. Each message is signed and sealed once. If it is
resent on a new connection, its bytes and its id stay the same, so the broker stores it once.
"""

from __future__ import annotations

import asyncio
import secrets
from datetime import UTC, datetime
from functools import partial
from typing import Final

from ciphermq._common import clock, limits
from ciphermq._common.process.threads import in_thread
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.context import ClientContext
from ciphermq.client.sending.outgoing import outgoing_message
from ciphermq.client.sending.publisher import OrderedPublisher, PublishStream
from ciphermq.client.v1_peers import V1PeersFactory
from ciphermq.crypto.pki import dates
from ciphermq.errors import (
    ConfigError,
    ConnectFailed,
    ConnectionLost,
    Refused,
    RemoteProtocolError,
    UnknownReceiver,
    UsageError,
)
from ciphermq.protocol.message import Payload
from ciphermq.transport.address import SCHEME, parse_address, split_url
from ciphermq.v1.client.connection import V1ClientConnection
from ciphermq.v1.client.key_cache import V1KeyCache
from ciphermq.v1.client.reader import dialect_of
from ciphermq.v1.keys import read_public_key, write_public_key
from ciphermq.v1.message import Dialect
from ciphermq.v1.protocol import messages
from ciphermq.v1.protocol.messages import Command, Reply
from ciphermq.v1.signing import records
from ciphermq.v1.signing.sessions import SendingSession
from ciphermq.v1.signing.text_ids import TextIds

_LOST_CONNECTIONS: Final = 3
"""A request fails once this many of its connections have ended without an answer."""
_MAX_SESSIONS: Final = 1000


class V1PeerExchange:
    """Implements `client.v1` (`V1Peers`), through which a client reaches CipherMQ 1.x clients."""

    def __init__(self, context: ClientContext, publisher: OrderedPublisher) -> None:
        self._context = context
        self._publisher = publisher
        self._stream = PublishStream(limits.SEND_WINDOW, for_callers=True)
        self._keys = V1KeyCache(context.identity.trust, self._fetch_key)
        self._ids = TextIds()
        self._sessions: dict[tuple[str, str, str], SendingSession] = {}

    async def register_key(self) -> None:
        """Register this identity's 1.x key with the broker. See `V1Peers.register_key`."""
        reader = self._context.identity.v1
        if reader is None:
            raise ConfigError(
                f"{self._context.name!r} accepts no messages of CipherMQ 1.x: enable [one_x] in "
                "its identity.toml"
            )
        identity, now_ms = self._context.identity, clock.now_ms()
        # Nothing signs this key again by itself, so the record lasts as long as the certificate.
        expires_ms = dates.to_ms(identity.certificate.not_valid_after_utc)
        body = records.KeyBody(identity.name, reader.key.public_key, now_ms, expires_ms)
        record = await in_thread(records.sign, records.KEY, body, identity.signer)
        reply = await self._ask(messages.RegisterSignedKey(record))
        if reply not in (messages.FixedReply.KEY_REGISTERED, messages.FixedReply.UNKNOWN_COMMAND):
            raise _refused("the 1.x key was not registered", reply)
        command = messages.RegisterKey(write_public_key(reader.key.public_key))
        reply = await self._ask(command)
        if reply is not messages.FixedReply.KEY_REGISTERED:
            raise _refused("the 1.x key was not registered", reply)

    async def public_key(self, client: str) -> bytes:
        """Fetch and check the 1.x key of `client`. See `V1Peers.public_key`."""
        return await self._keys.newest(client)

    async def send(
        self, to: str, payload: Payload, *, exchange: str = "", routing_key: str | None = None
    ) -> str:
        """Send a 1.x message, and return its id once it is confirmed. See `V1Peers.send`."""
        return await (await self.post(to, payload, exchange=exchange, routing_key=routing_key))

    async def post(
        self, to: str, payload: Payload, *, exchange: str = "", routing_key: str | None = None
    ) -> asyncio.Future[str]:
        """Begin to send a 1.x message, and return a future for its id. See `V1Peers.post`."""
        dialect = self._dialect()
        message = outgoing_message(payload)
        text = self._ids.text(secrets.randbits(64), bytes(message.payload))
        message_id = f"{self._context.name}-{text.correlation}-{to}"
        route = exchange, to if routing_key is None else routing_key
        # A session's record separates its fields with spaces, as the text protocol does.
        if any(character.isspace() for character in "".join(route)):
            raise UsageError(f"the route {route!r} has white space, which 1.x doesn't allow")
        limit = self._context.timeouts.send
        try:
            async with asyncio.timeout(limit), self._stream.reserve():
                session = await self._session(to, route, dialect)
                sealed = session.seal(
                    text.content,
                    message_id,
                    datetime.fromtimestamp(message.sent_ms / 1000, UTC).isoformat(),
                    # The PUBLISH frame has no fields for the exchange and the routing key, so they
                    # go into the message's JSON. 1.x receivers ignore unknown JSON fields.
                    others={"exchange": exchange, "routing_key": route[1]},
                )
                return self._send(sealed, message_id, limit)
        except TimeoutError:
            raise self._publisher.timeout_error(
                f"no capacity for another message within {limit:g} s", self._stream
            ) from None

    async def _session(self, to: str, route: tuple[str, str], dialect: Dialect) -> SendingSession:
        """Return a session that takes another message to `to`, whose key must be pinned."""
        public_key, signer = await self._keys.key(to), self._context.identity.signer
        session = self._sessions.get((to, *route))
        if session is None or not session.serves(signer, public_key):
            parties = {"sender": self._context.name, "receiver": to}
            begin = partial(
                SendingSession.begin, signer, dialect, public_key, route=route, **parties
            )
            session = await in_thread(begin) if signer.blocking else begin()
            if len(self._sessions) >= _MAX_SESSIONS:
                self._sessions.clear()
            self._sessions[to, *route] = session
        return session

    def _send(self, sealed: bytes, message_id: str, timeout: float) -> asyncio.Future[str]:
        answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()

        def done(error: BaseException | None) -> None:
            if answer.done():
                return
            if error is None:
                answer.set_result(message_id)
            else:
                answer.set_exception(error)

        def answered(answer: asyncio.Future[str]) -> None:
            if answer.cancelled():
                self._publisher.abandon(batch, asyncio.CancelledError())

        batch = self._publisher.send(self._stream, sealed, done, timeout=timeout)
        answer.add_done_callback(answered)
        return answer

    def _dialect(self) -> Dialect:
        settings = self._context.identity.settings.one_x
        if settings is None:
            raise ConfigError(
                "the dialect of 1.x is not set: set one_x.dialect in "
                f"{self._context.identity.path / 'identity.toml'}"
            )
        return dialect_of(settings)

    # --- requests ---------------------------------------------------------------------------

    async def _fetch_key(self, client: str) -> bytes:
        """Ask the broker for the key of `client`. The caller must check the key's fingerprint."""
        reply = await self._ask(messages.GetKey(client))
        if reply is messages.FixedReply.KEY_NOT_FOUND:
            raise UnknownReceiver(f"no client {client!r} has registered a key of CipherMQ 1.x")
        if not isinstance(reply, messages.PublicKeyReply):
            raise _refused(f"the broker did not send the 1.x key of {client!r}", reply)
        return read_public_key(reply.public_key)

    async def _ask(self, command: Command) -> Reply:
        """Send one command on a new connection, and return its reply.

        The command is retried while the broker is unavailable. That is safe, because all commands
        sent here are idempotent.
        """
        loop = asyncio.get_running_loop()
        deadline, backoff = loop.time() + self._context.timeouts.request, Backoff()
        lost = 0
        while True:
            try:
                return await self._ask_once(command, max(0.001, deadline - loop.time()))
            except (ConnectFailed, ConnectionLost) as error:
                pause = backoff.next()
                lost += isinstance(error, ConnectionLost)
                # A broker that refuses 1.x clients closes the connection, just like a broker that
                # is stopping. So retry lost connections only a few times.
                if lost == _LOST_CONNECTIONS or loop.time() + pause >= deadline:
                    raise
            await asyncio.sleep(pause)

    async def _ask_once(self, command: Command, limit: float) -> Reply:
        context = self._context
        url = context.connection.url
        scheme, (host, port) = parse_address(split_url(url)[0])
        if scheme != SCHEME:
            raise UsageError(
                "keys of 1.x need its text protocol, which works only over TCP: use the broker's "
                f"{SCHEME}:// URL instead of {url}"
            )
        tls = await in_thread(context.identity.ssl_context, protocols=())
        name = context.identity.server_name or host
        connection = await V1ClientConnection.open((host, port), tls, server_name=name, limit=limit)
        try:
            return await connection.ask(command, limit)
        finally:
            connection.abort()


make_peers: V1PeersFactory = V1PeerExchange


def _refused(what: str, reply: Reply) -> Refused | RemoteProtocolError:
    if isinstance(reply, messages.ErrorReply):
        return Refused(f"{what}: {reply.reason}")
    return RemoteProtocolError(f"{what}: the broker answered {reply}")
