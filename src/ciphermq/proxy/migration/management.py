"""A client for RabbitMQ's management API."""

from __future__ import annotations

import ssl
from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import quote

import httpx

from ciphermq.errors import ConnectFailed, MoveError
from ciphermq.proxy.migration import limits

Json = dict[str, Any]
EVERYTHING: Final = {"configure": ".*", "write": ".*", "read": ".*"}
UNDESCRIBED: Final = "undescribed"
"""A key that marks a connection of which only the name, user, vhost and node are known."""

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
        self.stats_disabled = False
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
        """Send a request to the API, and return its JSON answer, or None for status 404.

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
        """Return the cluster's name, its version, and whether our user may publish as other users.

        This also sets `stats_disabled`, which matters because an API without statistics lists no
        connections.

        Raises `MoveError` if our user is not an administrator, because other users can't see all
        definitions.
        """
        who = await self.ask("GET", "whoami")
        tags = who["tags"] if isinstance(who["tags"], list) else who["tags"].split(",")
        if "administrator" not in tags:
            raise MoveError(
                f"User {self.user!r} at {self.url} lacks the tag administrator: a move needs it to "
                "see all definitions and users"
            )
        overview = await self.ask("GET", "overview")
        self.stats_disabled = bool(overview.get("disable_stats"))
        self.queue_type = str(overview.get("default_queue_type") or _CLASSIC)
        node = f"{overview.get('cluster_name', '')} {overview.get('node', '')}".strip()
        return node, str(overview["rabbitmq_version"]), "impersonator" in tags

    async def alarms(self) -> list[str]:
        """Return the cluster's resource alarms. An alarm on one node blocks all publishers."""
        answer = await self._send("GET", "health/checks/alarms")
        if answer.status_code != httpx.codes.SERVICE_UNAVAILABLE:
            return []
        listed = answer.json().get("alarms") or [{}]
        return [
            f"{each.get('node', 'a node')} has a {each.get('resource', 'resource')} alarm"
            for each in listed
        ]

    async def queues(self, vhost: str) -> list[Json]:
        """Return all queues of the vhost, including exclusive ones, with their effective
        policies.
        """
        found: list[Json] = await self.ask("GET", "queues", vhost, columns=_QUEUE_COLUMNS)
        return found

    async def connections(self, vhost: str) -> list[Json]:
        """Return the vhost's connections. The API lists a new connection within five seconds, and
        drops a closed one at once.
        """
        columns = "name,user,peer_host,peer_port,client_properties,state,recv_oct"
        found: list[Json] = await self.ask("GET", "vhosts", vhost, "connections", columns=columns)
        return found

    async def tracked(self, vhost: str, users: Iterable[str]) -> list[Json]:
        """Return these users' connections to the vhost. Unlike `connections`, this is always
        current, and works when statistics are disabled."""
        found: list[Json] = []
        for user in users:
            listed = await self.ask("GET", "connections", "username", user) or []
            found += [each | {UNDESCRIBED: True} for each in listed if each.get("vhost") == vhost]
        return found

    async def only_consumers(self, vhost: str) -> list[str]:
        """Return the auto-delete queues that have an exclusive consumer.

        The result is empty if the broker's statistics are disabled, because the API then lists no
        consumers.
        """
        listed = [] if self.stats_disabled else await self.ask("GET", "consumers", vhost) or []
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
        """Return how many connections our user may have to the vhost, or None if there is no
        limit.
        """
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
        """Create a virtual host with the same settings as a vhost on another broker.

        `like` is the management API's description of that other vhost.
        """
        metadata = like.get("metadata") or {}
        body: Json = {"tracing": bool(like.get("tracing"))}
        if description := metadata.get("description"):
            body["description"] = description
        if tags := metadata.get("tags"):
            body["tags"] = ",".join(tags)
        kind = _queue_type(like)
        # Set the default queue type explicitly, unless both the original vhost and this broker
        # default to classic queues. Otherwise a queue that is declared without a type could get a
        # different type on this broker.
        if kind != _CLASSIC or self.queue_type != _CLASSIC:
            body["default_queue_type"] = kind
            body["defaultqueuetype"] = kind  # the setting's name before RabbitMQ 3.11.12
        await self.ask("PUT", "vhosts", vhost, body=body)

    async def other_queue_type(self, vhost: str, like: Mapping[str, Any]) -> bool:
        """Return whether this broker's vhost has a different default queue type from the vhost
        `like`.
        """
        there = await self.ask("GET", "vhosts", vhost) or {}
        return _queue_type(there, self.queue_type) != _queue_type(like)

    async def permit(self, vhost: str, user: str, rights: Mapping[str, str]) -> None:
        await self.ask("PUT", "permissions", vhost, user, body=dict(rights))

    async def delete_queue(self, vhost: str, queue: str, *, checked: bool) -> None:
        """Delete a queue, provided that it has neither messages nor consumers.

        The broker can't check that condition for quorum queues and streams. For those, check it
        first and pass `checked`.
        """
        where = "/".join(quote(part, safe="") for part in ("queues", vhost, queue))
        params = {} if checked else {"if-empty": "true", "if-unused": "true"}
        await self._request("DELETE", where, params=params)

    async def close_connection(self, name: str) -> None:
        """Close a client's connection, with a reason that the client gets."""
        headers = {"X-Reason": "the virtual host is moving"}
        await self._request("DELETE", f"connections/{quote(name, safe='')}", headers=headers)


def _queue_type(vhost: Mapping[str, Any], usual: str = _CLASSIC) -> str:
    """Return the type that a queue gets in this vhost if its declaration names none."""
    kind = vhost.get("default_queue_type")
    return str(kind) if kind and kind != "undefined" else usual


def _is_about_login(answer: httpx.Response) -> bool:
    """Return whether a 401 is about the login. RabbitMQ also sends 401 when it refuses to delete
    some queues.
    """
    return "queue" not in _reason(answer)


def _reason(answer: httpx.Response) -> str:
    """Return the HTTP status of an error, with the API's reason for it."""
    try:
        said = answer.json()
        return f"{answer.status_code} {said.get('reason') or said.get('error')}"
    except ValueError, AttributeError:
        return f"{answer.status_code} {answer.text[:200]}"
