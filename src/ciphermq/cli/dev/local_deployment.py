"""Makes the deployment for development, refuses any other, and adds identities to it."""

from __future__ import annotations

import asyncio
import io
import os
import socket
from collections.abc import Iterable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

from ciphermq.cli.dev.log import MergedLog
from ciphermq.cli.identities import identity
from ciphermq.cli.identities.init import init
from ciphermq.client.connecting import connect
from ciphermq.client.environment import HOME_VARIABLE, IDENTITY_VARIABLE, URL_VARIABLE
from ciphermq.deployment import Deployment, is_this_machine
from ciphermq.errors import UsageError
from ciphermq.server.settings import Address, load_server_settings
from ciphermq.server.settings.server import ENVIRONMENT_PREFIX
from ciphermq.transport.address import DEFAULT_PORT, parse_url

_IGNORED_VARIABLES: Final = (URL_VARIABLE, IDENTITY_VARIABLE)
"""These may name a production broker and its identity."""

_FILE_ONLY_SECTIONS: Final = ("DATABASE", "ENCRYPTION", "ENGINE", "STORAGE", "TLS", "TOKEN")
"""Variables for these sections may name a production broker's data or keys."""


class LocalDeployment:
    """A deployment on loopback with unencrypted keys. Raises `UsageError` if `home` has another."""

    def __init__(self, home: Path, port: int | None, log: MergedLog) -> None:
        self._paths = Deployment(home)
        self._log = log
        self._adding = asyncio.Lock()
        _check_environment()
        if not home.is_dir() or not any(home.iterdir()):
            port = port or _free_address(Address("127.0.0.1", DEFAULT_PORT)).port
            with redirect_stdout(io.StringIO()):
                init(home, port=port, no_passphrase=True)
            log.note(f"made a deployment in {home}/")
        self._check_authority()
        self._settings = load_server_settings(self._paths.config)
        self.url, _ = self._paths.broker()
        self._check_loopback()
        if port not in (None, self._settings.server.address.port):
            raise UsageError(
                f"--port is for a new deployment, and the identities in {home} have the URL "
                f"{self.url}: leave it out"
            )
        log.note(f"the keys in {home}/ are not encrypted: use them only for development")
        for name in filter(os.environ.get, _IGNORED_VARIABLES):
            log.note(f"{name} is ignored here: unset it for your other programs too")

    def _check_authority(self) -> None:
        if not self._paths.ca.is_dir():
            raise self._refusal("it has no CA")
        if self._paths.authority().encrypted:
            raise self._refusal("its CA has a passphrase")

    def _check_loopback(self) -> None:
        if (database := self._settings.database) is not None and not database.local:
            raise self._refusal(f"its broker's database.host, {database.where}, is not on loopback")
        for setting, address in [
            ("server.address", self._settings.server.address),
            ("server.zmq_address", self._settings.server.zmq_address),
            ("http.address", self._settings.http.address),
            *(("engine.addresses", node) for node in self._settings.engine.addresses),
        ]:
            if address is not None and not is_this_machine(address.host):
                raise self._refusal(f"its broker's {setting}, {address}, is not on loopback")
        if not is_this_machine(parse_url(self.url)[0]):
            raise self._refusal(f"its broker's URL, {self.url}, is not on loopback")

    def _refusal(self, reason: str) -> UsageError:
        return UsageError(
            f"{self._paths.home} is not a deployment for development, because {reason}: set "
            f"{HOME_VARIABLE} to a new directory, or use `ciphermq server` and `ciphermq run`"
        )

    def environment(self) -> dict[str, str]:
        """The environment of a process that uses this deployment and no other."""
        kept = {name: value for name, value in os.environ.items() if name not in _IGNORED_VARIABLES}
        # Without the URL, a client would take it from a .env file or from a production identity.
        return kept | {HOME_VARIABLE: str(self._paths.home.absolute()), URL_VARIABLE: self.url}

    def broker_environment(self) -> dict[str, str]:
        """The environment of a quiet broker, whose page doesn't collide with another project's."""
        environment = {"CIPHERMQ_LOGGING__LEVEL": "warning"} | self.environment()
        if (page := self._settings.http.address) is not None and page.port:
            environment["CIPHERMQ_HTTP__ADDRESS"] = str(_free_address(page))
        return environment

    def identity(self, name: str) -> Path:
        """The directory of an identity."""
        return self._paths.identity(name).absolute()

    async def add_identities(self, names: Iterable[str]) -> None:
        """Make the missing identities. Register their keys, so that messages can wait for them."""
        async with self._adding:
            for name in names:
                if not self.identity(name).exists():
                    await self._add_identity(name)

    async def _add_identity(self, name: str) -> None:
        with redirect_stdout(io.StringIO()):
            identity.add([name], home=self._paths.home, no_passphrase=True)
        async with connect(self.url, identity=self.identity(name)) as client:
            await client.register_key()
        self._log.note(f"added the identity {name}")


def _check_environment() -> None:
    sections = {ENVIRONMENT_PREFIX + section for section in _FILE_ONLY_SECTIONS}
    names = [name for name in os.environ if name.upper().partition("__")[0] in sections]
    if names:
        raise UsageError(
            "the environment may name another broker's data or keys: unset "
            f"{', '.join(sorted(names))}, and write settings for development into the "
            "deployment's server/config.toml"
        )


def _free_address(wanted: Address) -> Address:
    """`wanted`, with another port if its own is in use."""
    family = socket.AF_INET6 if ":" in wanted.host else socket.AF_INET
    try:
        listener = socket.create_server(wanted, family=family)
    except OSError:
        listener = socket.create_server((wanted.host, 0), family=family)
    with listener:
        return Address(wanted.host, listener.getsockname()[1])
