"""Serves the page for operators: its files, the views it requests, and administrators' actions.

Requests::

    GET  /  /page.css  /page.js  …             the page itself, the same for everybody
    GET  /view/NAME                            a view as JSON
    POST /login   {"token": …}                 the key for a link's token
    POST /logout
    POST /do/NAME {"name": …}                  an action on a row

A view is the data of one screen. If the settings allow it, users of this machine may read views
without a login. Every other reader, and every change, needs the session key of an administrator who
has logged in. See `ciphermq.http.origin` for the defence against hostile web sites.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from functools import cache
from http import HTTPStatus
from importlib import resources
from itertools import pairwise
from typing import Any, Final

import msgspec

from ciphermq._common import clock, limits
from ciphermq._common.background import restarting
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.shielding import shield
from ciphermq._common.task_set import TaskSet
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import NotFound, Refused
from ciphermq.http import origin
from ciphermq.http.logins import Logins
from ciphermq.http.server import JSON, Refusal, Request, Response, as_json, text
from ciphermq.http.views import (
    Act,
    Chart,
    MakeView,
    PageView,
)

HTTP_HISTORY_STEP: Final = 10.0  # limit
"""Interval between two samples for the charts on the operators' page, which cover an hour."""


_log = get_logger("http")

Sampler = Callable[[], Awaitable[Mapping[str, float]]]


class History:
    """Calls `sample` every `step` seconds and keeps the latest `limits.HTTP_HISTORY` results."""

    def __init__(self, sample: Sampler, step: float = HTTP_HISTORY_STEP) -> None:
        self.step = step
        self.end_ms = 0
        """When the last sample was taken."""
        self._sample = sample
        self._samples: deque[Mapping[str, float]] = deque(maxlen=limits.HTTP_HISTORY + 1)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(restarting(self._run))

    async def stop(self) -> None:
        """Stop sampling. Idempotent."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        while True:
            await self.note()
            await asyncio.sleep(self.step)

    async def note(self) -> None:
        try:
            self._samples.append(await self._sample())
        except Exception:  # noqa: BLE001  (a gap in a chart is no reason to end all charts)
            _log.debug("a sample for the page's charts failed", exc_info=True)
            self._samples.append({})
        self.end_ms = clock.now_ms()

    def chart(self, title: str, unit: str, lines: dict[str, list[float | None]]) -> Chart:
        """Return a chart of lines that end with the last sample."""
        return Chart(title, unit, self.step, lines, self.end_ms)

    def values(self, name: str) -> list[float | None]:
        """Return the sampled values of a metric, oldest first."""
        return [seen.get(name) for seen in self._samples][1:]

    def rates(self, name: str) -> list[float | None]:
        """Return by how much the counter `name` grew per second between samples, oldest first."""
        totals = [seen.get(name) for seen in self._samples]
        return [
            None if before is None or after is None else max(0.0, after - before) / self.step
            for before, after in pairwise(totals)
        ]


KEY_HEADER: Final = "ciphermq-key"
_CACHE_FACTOR: Final = 9
"""How long the data for the operators' page is cached, as a multiple of the time that it took to
compute.

With a factor of 9, the server spends at most a tenth of its time on recomputing one screen.
"""

_FILES: Final = {
    "/": ("page.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    **{
        f"/{name}.js": (f"{name}.js", "text/javascript; charset=utf-8")
        for name in ("page", "chart", "dom", "place", "table", "values")
    },
    "/page.svg": ("page.svg", "image/svg+xml"),
}
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The Content Security Policy. The page may load nothing from other hosts, may run nothing inline,
and can't turn text into HTML (trusted types)."""
_HEADERS: Final = (
    ("Content-Security-Policy", _POLICY),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Referrer-Policy", "no-referrer"),
    ("Cache-Control", "no-store"),
)


class _CachedView:
    """The data of one screen of the operators' page, which is cached or still being computed."""

    def __init__(self, make: Coroutine[Any, Any, PageView]) -> None:
        self.now_ms = clock.now_ms()
        self._began = clock.source.monotonic()
        self._until = math.inf
        self.view = asyncio.get_running_loop().create_task(make)
        self.view.add_done_callback(self._set_expiry)

    def _set_expiry(self, _: object) -> None:
        now = clock.source.monotonic()
        self._until = max(self._began + 1, now + _CACHE_FACTOR * (now - self._began))

    @property
    def current(self) -> bool:
        """Whether the cached view is still valid."""
        return clock.source.monotonic() < self._until


class Site:
    """Serves the operators' page: its files, and the requests that its script `page.js` makes."""

    def __init__(
        self,
        name: str,
        views: Mapping[str, tuple[str, MakeView]],
        *,
        actions: Mapping[str, Act] | None = None,
        logins: Logins | None = None,
        hosts: Collection[str] = (),
        open_here: bool = True,
        how_to_log_in: str = "",
        content: str,
    ) -> None:
        """Set up the site.

        `views` maps each view's name to the text of its link and the function that computes it. If
        `open_here` is true, users of this machine may read without a login. `content` is the text
        that explains why the page shows no message contents.
        """
        self._name = name
        self._views = views
        self._actions = actions or {}
        self._logins = logins
        self._hosts = hosts
        self._allow_local_readers = open_here
        self._how_to_log_in = how_to_log_in
        self._content = content
        self._running_actions = TaskSet()
        self._cached: dict[tuple[str, str], _CachedView] = {}

    async def answer(self, request: Request) -> Response:
        """Return the response to a request, or raise a `Refusal`."""
        origin.check_browser(request, self._hosts)
        try:
            response = await self._respond(request)
        except Refused as error:
            found = HTTPStatus.CONFLICT if request.method == "POST" else HTTPStatus.NOT_FOUND
            response = text(found, str(error))
        return msgspec.structs.replace(response, headers=_HEADERS)

    async def _respond(self, request: Request) -> Response:
        if request.method == "POST":
            return as_json(await self._post(request))
        if request.method not in ("GET", "HEAD"):
            raise Refusal(HTTPStatus.METHOD_NOT_ALLOWED, "GET, HEAD or POST")
        if request.path in _FILES:
            name, kind = _FILES[request.path]
            return Response(_file(name), kind)
        return await self._view(request)

    # --- reading ------------------------------------------------------------------------------

    async def _view(self, request: Request) -> Response:
        if not request.path.startswith("/view/"):
            raise Refusal(HTTPStatus.NOT_FOUND, "There is no such page")
        client = self._client(request)
        if client is None and not (self._allow_local_readers and origin.is_near(request)):
            raise Refusal(HTTPStatus.UNAUTHORIZED, self._how_to_log_in)
        status = HTTPStatus.OK
        try:
            view, now_ms = await self._make(request.path.removeprefix("/view/"), request.query)
        except NotFound as error:
            # A bookmark can outlive its queue. The page still needs its navigation and its login.
            status, now_ms = HTTPStatus.NOT_FOUND, clock.now_ms()
            reason = str(error)
            view = PageView("Not found", [f"{reason[:1].upper()}{reason[1:]}."])
        return as_json(
            {
                "name": self._name,
                "views": {name: words for name, (words, _) in self._views.items() if words},
                "client": client,
                "how_to_log_in": self._how_to_log_in,
                "content": self._content,
                "now_ms": now_ms,
                "view": view,
            },
            status,
        )

    async def _make(self, name: str, query: Mapping[str, str]) -> tuple[PageView, int]:
        """Return the data of the screen `name`, and the time at which it was computed.

        The data is cached. So it is computed at most once a second, however many people look at it,
        and less often if computing it is slow.
        """
        if name not in self._views:
            raise NotFound("there is no such page")
        query = {**query, "filter": query.get("filter", "").strip().casefold()}
        asked = name, repr(sorted(query.items()))
        made = self._cached.get(asked)
        if made is None or not made.current:
            self._cached = {each: made for each, made in self._cached.items() if made.current}
            made = self._cached[asked] = _CachedView(self._views[name][1](query))
        return await shield(made.view), made.now_ms

    def _client(self, request: Request) -> str | None:
        key = request.headers.get(KEY_HEADER)
        return self._logins.client(key) if self._logins is not None and key else None

    # --- changing -----------------------------------------------------------------------------

    async def _post(self, request: Request) -> dict[str, str]:
        members = _body(request)
        if request.path == "/login":
            return {"key": self._log_in(members.get("token", ""), request.peer)}
        client = self._client(request)
        if client is None:
            raise Refusal(HTTPStatus.UNAUTHORIZED, self._how_to_log_in)
        if request.path == "/logout" and self._logins is not None:
            self._logins.log_out(request.headers[KEY_HEADER])
            return {}
        act = self._actions.get(request.path.removeprefix("/do/"))
        if act is None:
            raise Refusal(HTTPStatus.NOT_FOUND, "There is no such action")
        # The action runs in its own task, so that it finishes even if the browser disconnects.
        # Otherwise a change could be left half done and unrecorded.
        task = self._running_actions.start(act(client, members.get("name", "")))
        task.add_done_callback(self._on_action_done)
        return {"said": await shield(task)}

    def _on_action_done(self, _task: asyncio.Task[str]) -> None:
        self._cached.clear()  # the next view must show the action's result

    def _log_in(self, token: str, address: str) -> str:
        """Exchange a login link's token for a session key."""
        key = self._logins.log_in(token, address) if self._logins is not None else None
        if key is None:
            raise Refusal(
                HTTPStatus.FORBIDDEN,
                f"This link was used before, or is too old. {self._how_to_log_in}",
            )
        return key


def _body(request: Request) -> dict[str, str]:
    # Requiring JSON blocks cross-site forms: a form can post text, but not with this content type.
    if request.headers.get("content-type") != JSON:
        raise Refusal(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, f"{JSON} is expected")
    try:
        return msgspec.json.decode(request.body, type=dict[str, str])
    except UNDECODABLE as error:
        raise Refusal(
            HTTPStatus.BAD_REQUEST, f"Expected a JSON object of strings: {error}"
        ) from error


@cache
def _file(name: str) -> bytes:
    return (resources.files("ciphermq.http") / "static" / name).read_bytes()
