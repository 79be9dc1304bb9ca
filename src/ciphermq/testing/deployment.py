"""The files and the server behind a `TemporaryBroker`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource

from ciphermq import deployment
from ciphermq._common import clock, system
from ciphermq._common.clock import now_ms
from ciphermq._common.process import threads
from ciphermq._common.shielding import shield
from ciphermq.client.connecting import connect
from ciphermq.client.outbox.postgres.postgres_store import OUTBOXES
from ciphermq.client.sync.loop import running_loop
from ciphermq.errors import ConfigError, ConnectionLost
from ciphermq.identity import enrol
from ciphermq.server.assembly import assemble
from ciphermq.server.server import Server
from ciphermq.server.settings import ServerSettings, StorageSection, TlsSection
from ciphermq.testing import real_clock
from ciphermq.testing.ports import PortPool

_HOST: Final = "127.0.0.1"

_OPEN_SECTIONS: Final = ("access", "delivery", "limits")
"""The sections of the configuration that a test may set. The other sections name files, ports and
servers, and a temporary broker must not touch anything outside of its directory.
"""

_MAX_CONNECTIONS: Final = 512
"""The temporary broker's limit on connections.

It fits into the usual limit of 1,024 open files. With more connections, the server would raise that
limit for the whole process.
"""

_THREAD_TIMEOUT: Final = 5.0
"""Seconds to wait for the shared thread pool, which may also be working for other clients."""


class _SettingsWithoutEnvironment(ServerSettings):
    """Server settings that ignore the environment, which may name a production broker's data."""

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return (init_settings,)


class InProcessDeployment:
    """A CA, identities, and a server that runs in a thread of this process.

    The methods block, and are not thread-safe: the caller must hold a lock.
    """

    def __init__(self, sections: Mapping[str, Mapping[str, Any]]) -> None:
        with ExitStack() as stack:
            stack.enter_context(real_clock.in_use())
            directory = stack.enter_context(system.temporary_directory("ciphermq-test-"))
            stack.callback(_wait_for_threads)
            # The port stays reserved while the server is stopped, so a restart can use it again.
            ports = PortPool()
            stack.callback(ports.close)
            port = ports.take()
            self.url = f"cmq://{_HOST}:{port}"
            self.home = Path(directory) / "deployment"
            self._settings = _settings(deployment.Deployment(self.home).server, port, sections)
            with real_clock.real_date_classes():
                self._files = deployment.make(
                    self.home, now_ms=now_ms(), passphrase=None, hosts=[_HOST], port=port
                )
            self._ca = self._files.open_authority(None)
            self._loop = running_loop()
            stack.callback(self._loop.stop)
            self._server: Server | None = None
            self._registered: dict[str, bool] = {}
            """For each identity that the test has asked for, whether the broker has its key."""
            _reset_outboxes()
            stack.callback(_reset_outboxes)
            self._resources = stack.pop_all()

    def identity(self, name: str) -> Path:
        """Return the identity's directory; create it and register its key at the first call."""
        path = self._files.identity(name)
        if name not in self._registered:
            if name != deployment.ADMINISTRATOR:
                enrol.create(path, name=name, url=self.url, authority=self._ca, now_ms=now_ms())
            self._registered[name] = False
        self._register_keys()
        return path

    def start(self) -> None:
        """Start the server, unless it runs."""
        if self._server is None:
            self._loop.run(self._start())
        self._register_keys()

    def stop(self) -> None:
        """Stop the server, if it runs."""
        self._loop.run(self._stop())

    def drop_connections(self) -> None:
        """Abort every client's connection."""
        self._loop.run(self._drop_connections())

    def close(self) -> None:
        """Stop the server, end its thread, release the port and delete the files."""
        with self._resources:
            self.stop()

    def _register_keys(self) -> None:
        for name, registered in self._registered.items():
            if not registered and self._server is not None:
                self._loop.run(self._register_key(name))
                self._registered[name] = True

    async def _register_key(self, name: str) -> None:
        async with connect(self.url, identity=self._files.identity(name)) as client:
            await client.register_key()

    async def _start(self) -> None:
        server = assemble(self._settings, logs=None, config=None)
        await server.start()
        self._server = server

    async def _stop(self) -> None:
        server = self._server
        if server is not None:
            # A clean shutdown waits for the clients, but their event loop may be blocked, because
            # the test is waiting for this very call. So drop their connections first.
            await self._drop_connections()
            self._server = None
            await shield(server.stop())

    async def _drop_connections(self) -> None:
        if self._server is not None:
            for connection in self._server.acceptor.established:
                connection.abort(ConnectionLost("the test dropped the connection"))


def _wait_for_threads() -> None:
    """Wait for the work that closed clients have left in the shared thread pool.

    A client that is closed early cancels its maintenance jobs, but a job's thread can't be
    interrupted. That thread could hold or create an identity's files while they are deleted.
    """
    threads.shared.wait(clock.source.monotonic() + _THREAD_TIMEOUT)


def _reset_outboxes() -> None:
    """Close every Outbox, so that each looks up its identity again when it is next used.

    An Outbox in a module's global variable outlives a test. The next test's broker has another CA,
    and would not accept the identity that the Outbox has loaded.
    """
    for outbox in list(OUTBOXES):
        outbox.close()


def _settings(
    directory: Path, port: int, sections: Mapping[str, Mapping[str, Any]]
) -> ServerSettings:
    """Return the settings of the server in `directory`, with the test's own `sections`."""
    for name in sections:
        if name not in _OPEN_SECTIONS:
            raise ConfigError(
                f"a temporary broker has no settings {name!r}: use {', '.join(_OPEN_SECTIONS)}"
            )
    values: dict[str, Any] = {
        "server": {
            "address": f"{_HOST}:{port}",
            "max_connections": _MAX_CONNECTIONS,
            "drain_seconds": 0,
        },
        "tls": _default_paths(TlsSection(), directory),
        "storage": {**_default_paths(StorageSection(), directory), "reserve_mb": 0},
        "http": {"address": ""},
        **sections,
    }
    try:
        return _SettingsWithoutEnvironment(**values)
    except ValidationError as error:
        faults = (f"{'.'.join(map(str, each['loc']))}: {each['msg']}" for each in error.errors())
        raise ConfigError(f"the temporary broker's settings: {'; '.join(faults)}") from None


def _default_paths(section: TlsSection | StorageSection, directory: Path) -> dict[str, Path]:
    return {key: directory / value for key, value in section if isinstance(value, Path)}
