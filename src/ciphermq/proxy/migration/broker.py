"""One side of a move: its management API, and its nodes over AMQP."""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
import weakref
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote

import httpx

from ciphermq.errors import ConfigError, ConnectFailed, MoveError, TransportError
from ciphermq.pki.tls import client_context
from ciphermq.proxy.migration import limits
from ciphermq.proxy.migration.amqp_client import AmqpAddress, AmqpClient
from ciphermq.proxy.migration.definitions import Definitions
from ciphermq.proxy.migration.record import Side

PRODUCT = "CipherMQ proxy: move"
"""The product name of a move's own connections."""

_NOT_FOUND = 404
_POLL = 0.1
_FEW_USERS = 50
_CUT_TIMEOUT = 8.0
"""A broker's list of connections may be 5 s old, and only those listed can be closed."""


class MoveEnd:
    """A broker or cluster that a vhost is moved from or to."""

    def __init__(self, side: Side, password: str, tls: ssl.SSLContext) -> None:
        self.side = side
        self.api = Management(side.management, side.user, password, tls)
        self.nodes = [
            AmqpAddress(host, port, side.user, password, tls if secure else None)
            for host, port, secure in side.addresses
        ]
        self.impersonator = False
        self.identity = self.version = ""
        self.ours: set[str] = set()
        """Names of the move's connections that `link` has not made."""
        self._links: weakref.WeakSet[AmqpClient] = weakref.WeakSet()

    def __str__(self) -> str:
        return str(self.side)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.api.close()

    async def greet(self) -> str:
        """Ask for identity and version; return the version. Raises MoveError without rights."""
        self.identity, self.version, self.impersonator = await self.api.identity()
        return self.version

    def is_from(self, major: int, minor: int) -> bool:
        """Whether the broker has this version or a later one."""
        numbers = [int(each) for each in re.findall(r"\d+", self.version)[:2]]
        return numbers >= [major, minor]

    async def definitions(self, vhost: str) -> Definitions | None:
        """The vhost's definitions; None if there is no such vhost."""
        if await self.api.ask("GET", "vhosts", vhost) is None:
            return None
        return Definitions.of(await self.api.ask("GET", "definitions", vhost))

    async def link(self, vhost: str, *, frame_max: int | None = None) -> AmqpClient:
        """Connect to the first node that accepts.

        Raises TransportError when none can be reached, MoveError when one refuses.
        """
        errors: list[str] = []
        for address in self.nodes:
            try:
                link = await AmqpClient.open(address, vhost, frame_max=frame_max)
            except TransportError as error:
                errors.append(str(error))
            else:
                self._links.add(link)
                return link
        if not errors:
            raise MoveError(f"{self} has no backend that can be reached")
        raise TransportError(f"{self}: {'; '.join(errors)}")

    async def counts(self, vhost: str, queues: Sequence[str]) -> dict[str, int]:
        """How many messages are ready in each of these queues; 0 for a missing queue."""
        found = {}
        link = await self.link(vhost)
        try:
            for queue in queues:
                try:
                    found[queue], _ = await link.messages(queue)
                except MoveError:
                    if link.reply != _NOT_FOUND:
                        raise
                    found[queue] = 0
                    link = await self.link(vhost)
        finally:
            await link.close()
        return found

    async def strangers(self, vhost: str, proxied: Sequence[Collection[str]]) -> list[Json]:
        """Connections that didn't come through a proxy, without our own.

        A proxy marks a client's properties, unless the login would get too long. And for each of
        its clients, `proxied` has the addresses by which the broker may know it. A broker without
        statistics reports only a connection's name, which begins with the peer's address. If none
        of the names matches (addresses are translated on the way), the result is all connections
        when there are more than `proxied`, otherwise none.
        """
        clients = await self.clients(vhost) if self.api.blind else await self._unmarked(vhost)
        known = {address for each in proxied for address in each}
        others = [each for each in clients if each["name"].partition(" -> ")[0] not in known]
        if not self.api.blind or len(others) < len(clients) or not proxied:
            return others
        return clients if len(clients) > len(proxied) else []

    async def _unmarked(self, vhost: str) -> list[Json]:
        """Connections that lack a proxy's mark, without our own."""
        return [
            each
            for each in await self.api.connections(vhost)
            if not _properties(each).get("amqpprox_client")
            and _properties(each).get("product") != PRODUCT
        ]

    async def clients(self, vhost: str) -> list[Json]:
        """All connections, without our own."""
        listed = {} if self.api.blind else await self.api.connections(vhost)
        found = {each["name"]: each for each in listed}
        users = {self.side.user, *await self.api.permissions(vhost)}
        if self.api.blind or len(users) <= _FEW_USERS:  # one request for each user
            for each in await self.api.tracked(vhost, users):
                found.setdefault(each["name"], each)
        ours = self.ours | {link.name for link in self._links if link.failure is None}
        return [
            each
            for name, each in found.items()
            if name not in ours and _properties(each).get("product") != PRODUCT
        ]

    async def cut(self, link: AmqpClient) -> None:
        """Have the broker close one of our connections. A blocked broker doesn't read from it, but
        would later read what is in the buffer, even if we had closed our end long before."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CUT_TIMEOUT):
                while link.failure is None:
                    await self.api.close_connection(link.name)
                    await asyncio.sleep(_POLL)

    async def let_us_in(self, vhost: str) -> bool:
        """Give our user permissions for the vhost, if it has none; whether it had none."""
        rights = (await self.api.permissions(vhost)).get(self.side.user)
        if rights == EVERYTHING:
            return False
        if rights is not None:
            raise MoveError(
                f"User {self.side.user!r} has only some permissions in this vhost at {self}: give "
                'it all three as ".*", or use another user'
            )
        await self.api.permit(vhost, self.side.user, EVERYTHING)
        return True


def _properties(connection: Json) -> Json:
    found = connection.get("client_properties")
    return found if isinstance(found, dict) else {}


def trust(authority: Path | None) -> ssl.SSLContext:
    """The TLS context for management APIs and AMQP ports."""
    try:
        return client_context(authority)
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"{authority}: no certificates can be read from it: {error}") from error


Json = dict[str, Any]
EVERYTHING: Final = {"configure": ".*", "write": ".*", "read": ".*"}

_CLASSIC: Final = "classic"
_QUEUE_COLUMNS: Final = (
    "name,type,durable,auto_delete,exclusive,arguments,effective_policy_definition,message_bytes,"
    "messages"
)


class Management:
    """A client of one broker's management API. Paths are below ``/api``; `ask` quotes names."""

    def __init__(self, url: str, user: str, password: str, tls: ssl.SSLContext) -> None:
        self.url = url.rstrip("/")
        self.user = user
        self.blind = False
        self.queue_type = _CLASSIC
        self._client = httpx.AsyncClient(
            base_url=f"{self.url}/api/",
            auth=(user, password),
            timeout=limits.MOVE_ANSWER_TIMEOUT,
            verify=tls,
            trust_env=False,
        )

    async def close(self) -> None:
        await self._client.aclose()

    async def ask(self, method: str, *path: str, body: object = None, columns: str = "") -> Any:
        """Return the API's answer, or None for 404.

        Raises ConnectFailed, and MoveError with the API's own reason when it refuses.
        """
        where = "/".join(quote(part, safe="") for part in path)
        params = {"columns": columns} if columns else None
        return await self._request(method, where, json=body, params=params)

    async def _send(self, method: str, where: str, **more: Any) -> httpx.Response:
        try:
            return await self._client.request(method, where, **more)
        except httpx.HTTPError as error:
            raise ConnectFailed(
                f"The management API at {self.url} can't be reached: "
                f"{str(error) or type(error).__name__}"
            ) from error

    async def _request(self, method: str, where: str, **more: Any) -> Any:
        answer = await self._send(method, where, **more)
        if answer.status_code == httpx.codes.NOT_FOUND:
            return None
        if answer.status_code == httpx.codes.UNAUTHORIZED and _is_about_login(answer):
            raise MoveError(
                f"The management API at {self.url} refuses {method} {where} to user {self.user!r}, "
                f"whose password may be wrong or who may lack the tag administrator: "
                f"{_reason(answer)}"
            )
        if answer.is_error:
            raise MoveError(
                f"The management API at {self.url} refused {method} {where}: {_reason(answer)}"
            )
        try:
            return answer.json() if answer.content else None
        except ValueError as error:
            raise MoveError(
                f"{self.url} is not a management API: it answers {where} with something else"
            ) from error

    # --- reading --------------------------------------------------------------------------------

    async def identity(self) -> tuple[str, str, bool]:
        """The cluster's name, its version, and whether our user may publish as other users.

        Also sets `blind`: whether the API has no statistics, and so lists no connections.

        Raises MoveError when our user is no administrator, since it would see only a part.
        """
        who = await self.ask("GET", "whoami")
        tags = who["tags"] if isinstance(who["tags"], list) else who["tags"].split(",")
        if "administrator" not in tags:
            raise MoveError(
                f"User {self.user!r} at {self.url} lacks the tag administrator: a move needs it to "
                "see all definitions and users"
            )
        overview = await self.ask("GET", "overview")
        self.blind = bool(overview.get("disable_stats"))
        self.queue_type = str(overview.get("default_queue_type") or _CLASSIC)
        node = f"{overview.get('cluster_name', '')} {overview.get('node', '')}".strip()
        return node, str(overview["rabbitmq_version"]), "impersonator" in tags

    async def alarms(self) -> list[str]:
        """The cluster's resource alarms. One node's alarm blocks all publishers."""
        answer = await self._send("GET", "health/checks/alarms")
        if answer.status_code != httpx.codes.SERVICE_UNAVAILABLE:
            return []
        listed = answer.json().get("alarms") or [{}]
        return [
            f"{each.get('node', 'a node')} has a {each.get('resource', 'resource')} alarm"
            for each in listed
        ]

    async def queues(self, vhost: str) -> list[Json]:
        """All queues, exclusive ones too, with the policies in effect."""
        found: list[Json] = await self.ask("GET", "queues", vhost, columns=_QUEUE_COLUMNS)
        return found

    async def connections(self, vhost: str) -> list[Json]:
        """The vhost's connections. New ones appear within five seconds, closed ones disappear at
        once."""
        columns = "name,user,peer_host,peer_port,client_properties"
        found: list[Json] = await self.ask("GET", "vhosts", vhost, "connections", columns=columns)
        return found

    async def tracked(self, vhost: str, users: Iterable[str]) -> list[Json]:
        """The names of these users' connections to the vhost, always current, also where the list
        of connections is late, or empty because statistics are switched off."""
        found: list[Json] = []
        for user in users:
            listed = await self.ask("GET", "connections", "username", user) or []
            found += [each for each in listed if each.get("vhost") == vhost]
        return found

    async def only_consumers(self, vhost: str) -> list[str]:
        """Auto-delete queues with an exclusive consumer, as far as the API's list shows them."""
        listed = [] if self.blind else await self.ask("GET", "consumers", vhost) or []
        queues = {each["queue"]["name"] for each in listed if each.get("exclusive")}
        if not queues:
            return []
        known = await self.queues(vhost)
        return [
            each["name"]
            for each in known
            if each["name"] in queues and each["auto_delete"] and not each["exclusive"]
        ]

    async def limit(self, vhost: str) -> int | None:
        """How many connections our user may have to the vhost at once."""
        listed = [
            *(await self.ask("GET", "vhost-limits", vhost) or []),
            *(await self.ask("GET", "user-limits", self.user) or []),
        ]
        bounds = [(each.get("value") or {}).get("max-connections", -1) for each in listed]
        return min((each for each in bounds if each >= 0), default=None)

    async def permissions(self, vhost: str) -> dict[str, Json]:
        listed = await self.ask("GET", "vhosts", vhost, "permissions") or []
        return {each["user"]: {name: each[name] for name in EVERYTHING} for each in listed}

    async def topic_permissions(self, vhost: str) -> list[Json]:
        listed = await self.ask("GET", "vhosts", vhost, "topic-permissions") or []
        return [
            {name: each[name] for name in ("user", "exchange", "write", "read")} for each in listed
        ]

    # --- changing -------------------------------------------------------------------------------

    async def make_vhost(self, vhost: str, like: Mapping[str, Any]) -> None:
        """Make a virtual host with the settings of `like`, another broker's."""
        metadata = like.get("metadata") or {}
        body: Json = {"tracing": bool(like.get("tracing"))}
        if description := metadata.get("description"):
            body["description"] = description
        if tags := metadata.get("tags"):
            body["tags"] = ",".join(tags)
        kind = _queue_type(like)
        # If the broker's default is another type, a queue without a type would change its type.
        if kind != _CLASSIC or self.queue_type != _CLASSIC:
            body["default_queue_type"] = kind
            body["defaultqueuetype"] = kind  # the name before RabbitMQ 3.11.12
        await self.ask("PUT", "vhosts", vhost, body=body)

    async def other_queue_type(self, vhost: str, like: Mapping[str, Any]) -> bool:
        """Whether queues without a type would get another type here than in `like`."""
        there = await self.ask("GET", "vhosts", vhost) or {}
        return _queue_type(there, self.queue_type) != _queue_type(like)

    async def permit(self, vhost: str, user: str, rights: Mapping[str, str]) -> None:
        await self.ask("PUT", "permissions", vhost, user, body=dict(rights))

    async def delete_queue(self, vhost: str, queue: str, *, checked: bool) -> None:
        """Delete a queue that has neither messages nor consumers. The broker checks that, unless
        the caller has `checked` it: for quorum queues and streams the broker can't."""
        where = "/".join(quote(part, safe="") for part in ("queues", vhost, queue))
        params = {} if checked else {"if-empty": "true", "if-unused": "true"}
        await self._request("DELETE", where, params=params)

    async def close_connection(self, name: str) -> None:
        """Close a client's connection, with a reason that the client gets."""
        headers = {"X-Reason": "the virtual host is moving"}
        await self._request("DELETE", f"connections/{quote(name, safe='')}", headers=headers)


def _queue_type(vhost: Mapping[str, Any], usual: str = _CLASSIC) -> str:
    """The type of queues that are declared in this vhost without one."""
    kind = vhost.get("default_queue_type")
    return str(kind) if kind and kind != "undefined" else usual


def _is_about_login(answer: httpx.Response) -> bool:
    """Whether a 401 is about the login: RabbitMQ also answers it for some deletions of queues."""
    return "queue" not in _reason(answer)


def _reason(answer: httpx.Response) -> str:
    """The API's reason for an error, or its status."""
    try:
        said = answer.json()
        return f"{answer.status_code} {said.get('reason') or said.get('error')}"
    except (ValueError, AttributeError):
        return f"{answer.status_code} {answer.text[:200]}"
