"""Reads information about one virtual host from RabbitMQ's management API."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote

import httpx
import msgspec

from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.limits import MIB
from ciphermq.crypto.pki.tls import client_context
from ciphermq.errors import ClusterError, ConfigError
from ciphermq.server.settings.engine import EngineSection

_CONNECT_TIMEOUT: Final = 5.0
_TIMEOUT: Final = 30.0
"""Timeout of a whole request, in seconds. A busy node takes many seconds to list thousands of
queues."""
_MAX_ANSWER: Final = 64 * MIB
"""The maximum size of an answer from the management API, in bytes. It allows about 1 KiB for each
of `max_queues` queues, and bounds the memory used if the URL points to something else.
"""


class ManagementApi:
    """A read-only client of RabbitMQ's management API. It connects anew for each request."""

    def __init__(
        self, urls: Sequence[str], vhost: str, user: str, password: str, tls: ssl.SSLContext
    ) -> None:
        """Prepare requests to the nodes at `urls`, which must not include ``/api``.

        `tls` is the context for HTTPS.
        """
        self._urls = list(urls)
        self.vhost = vhost
        self._user = user
        self._auth = httpx.BasicAuth(user, password)
        self._tls = tls

    async def read[T](self, resource: str, kind: type[T], columns: Sequence[str] = ()) -> list[T]:
        """Return the virtual host's `resource`, such as "policies".

        The nodes are tried in turn. If none answers, `ClusterError` is raised with each node's
        reason.
        """
        query = {"columns": ",".join(columns)} if columns else {}
        return await self._read(resource, kind, query, of_vhost=True)

    async def read_without_statistics[S: msgspec.Struct](
        self, resource: str, kind: type[S], *, of_vhost: bool = True
    ) -> list[S]:
        """Like `read`, but ask only for the fields of `kind`, which must not be statistics.

        That saves RabbitMQ most of the work of a listing. If `of_vhost` is false, `resource`
        belongs to the whole cluster.
        """
        query = {"columns": ",".join(kind.__struct_fields__), "disable_stats": "true"}
        return await self._read(resource, kind, query, of_vhost=of_vhost)

    async def _read[T](
        self, resource: str, kind: type[T], query: Mapping[str, str], *, of_vhost: bool
    ) -> list[T]:
        path = f"{resource}/{quote(self.vhost, safe='')}" if of_vhost else resource
        reasons = []
        for url in list(self._urls):
            try:
                body = await self._get(f"{url}/api/{path}", query)
                found = msgspec.json.decode(body, type=list[kind])  # type: ignore[valid-type]
            except ClusterError as error:
                reasons.append(f"{url}: {error}")
            except UNDECODABLE:
                reasons.append(f"{url}: the answer is not a list of {resource}")
            else:
                # Try this node first next time, to avoid waiting for a dead node again.
                self._urls.sort(key=url.__ne__)
                return found
        raise ClusterError("; ".join(reasons))

    async def _get(self, where: str, query: Mapping[str, str]) -> bytes:
        # The password goes to the configured host only: not to a proxy that the environment names,
        # and not to the target of a redirect.
        client = httpx.AsyncClient(
            auth=self._auth,
            verify=self._tls,
            trust_env=False,
            follow_redirects=False,
            timeout=httpx.Timeout(None, connect=_CONNECT_TIMEOUT),
            headers={"Accept-Encoding": "identity"},
        )
        body = bytearray()
        try:
            async with (
                asyncio.timeout(_TIMEOUT),
                client,
                client.stream("GET", where, params=query or None) as answer,
            ):
                if answer.status_code != httpx.codes.OK:
                    raise ClusterError(self._explain(answer.status_code))
                async for chunk in answer.aiter_raw():
                    body += chunk
                    if len(body) > _MAX_ANSWER:
                        raise ClusterError(f"the answer has more than {_MAX_ANSWER // MIB} MiB")
        except TimeoutError, httpx.TimeoutException:
            raise ClusterError("no answer in time") from None
        except httpx.RemoteProtocolError, httpx.ReadError, httpx.WriteError:
            raise ClusterError(
                "no answer in HTTP; this may be the port for AMQP. The management API's is usually "
                "15672 with http://, and 15671 with https://"
            ) from None
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
            raise ClusterError(_explain_failure(error)) from None
        return bytes(body)

    def _explain(self, status: int) -> str:
        """Explain an HTTP error status.

        The answer's own text is left out, because it may quote the request.
        """
        if status in {httpx.codes.UNAUTHORIZED, httpx.codes.FORBIDDEN}:
            return (
                f"HTTP {status}: user {self._user!r} needs the right password, permissions in the "
                "virtual host and the tag management (`rabbitmqctl set_user_tags`)"
            )
        if status == httpx.codes.NOT_FOUND:
            return f"HTTP {status}: no management API, or no virtual host {self.vhost!r}"
        if httpx.codes.is_redirect(status):
            return f"HTTP {status}: redirects are not followed; configure the final URL"
        return f"HTTP {status}"


def _explain_failure(error: BaseException) -> str:
    """Explain why a request has failed. httpx's own text often hides the cause."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ConnectionRefusedError):
            return "nothing listens there (connection refused)"
        if isinstance(cause, ssl.SSLError) and cause.reason == "WRONG_VERSION_NUMBER":
            return "that port has no TLS. The management API's TLS port is usually 15671"
        if isinstance(cause, BaseExceptionGroup):  # the host has several addresses
            cause = cause.exceptions[0]
        else:
            cause = cause.__cause__ or cause.__context__
    return str(error) or type(error).__name__


def configured_api(engine: EngineSection) -> ManagementApi | None:
    """Return a client for ``engine.management_urls``, or None if no URLs are configured.

    Raises `ConfigError` if the password or the CA's certificate can't be read.
    """
    if not engine.management_urls:
        return None
    try:
        tls = client_context(engine.ca_cert_path)
    except OSError as error:
        raise ConfigError(
            f"engine.ca_cert_path = {engine.ca_cert_path}: can't be read: {error}"
        ) from None
    return ManagementApi(engine.management_urls, engine.vhost, engine.user, engine.secret(), tls)
