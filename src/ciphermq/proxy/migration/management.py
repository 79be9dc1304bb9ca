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

        Also sets `stats_disabled`. An API without statistics lists no connections.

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
        self.stats_disabled = bool(overview.get("disable_stats"))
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
        """Return these users' connections to the vhost. Unlike `connections`, this is always
        current, and works when statistics are disabled."""
        found: list[Json] = []
        for user in users:
            listed = await self.ask("GET", "connections", "username", user) or []
            found += [each for each in listed if each.get("vhost") == vhost]
        return found

    async def only_consumers(self, vhost: str) -> list[str]:
        """Auto-delete queues with an exclusive consumer, as far as the API's list shows them."""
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
