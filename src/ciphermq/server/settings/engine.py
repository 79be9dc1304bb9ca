"""``[engine]``: where the queues are, in the broker's own journal or in a RabbitMQ cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final, Literal, Self
from urllib.parse import urlsplit

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    PlainSerializer,
    PlainValidator,
    SecretStr,
    field_validator,
    model_validator,
)
from pydantic_settings import NoDecode

from ciphermq.errors import ConfigError
from ciphermq.server.settings.section import Section, none_when_empty, secret_of
from ciphermq.server.settings.values import (
    Address,
    SecondsValue,
    is_host,
    is_loopback,
    parse_address,
    parse_names,
)

_AMQP_PORT: Final = 5672

_Node = Annotated[
    Address,
    PlainValidator(lambda value: parse_address(value, _AMQP_PORT)),
    PlainSerializer(str, return_type=str),
]
_Nodes = Annotated[tuple[_Node, ...], NoDecode, BeforeValidator(parse_names)]


def _management_url(text: str) -> str:
    """Normalise a management API's URL, which may be copied from a browser, to omit ``/api``."""
    if "@" in text:
        raise ValueError("leave out user and password: engine.user and engine.password are used")
    try:
        url = urlsplit(text.strip())
        valid = url.scheme in {"http", "https"} and is_host(url.hostname or "") and url.port != 0
    except ValueError:
        valid = False
    if not valid or url.query or not url.path.isprintable():
        raise ValueError("must be like https://HOST:15671")
    return f"{url.scheme}://{url.netloc}{url.path.rstrip('/').removesuffix('/api')}"


_ManagementUrls = Annotated[
    tuple[Annotated[str, AfterValidator(_management_url)], ...],
    NoDecode,
    BeforeValidator(parse_names),
]


class EngineSection(Section):
    """``[engine]``: where the queues are. All keys but ``kind`` are for RabbitMQ."""

    kind: Literal["embedded", "rabbitmq"] = Field(
        default="embedded",
        description='"embedded": in this broker\'s journal; "rabbitmq": in a RabbitMQ cluster, '
        "which several servers share, with a [database] for all of them",
    )
    addresses: _Nodes = Field(
        default=(),
        description='a list of the nodes\' addresses for AMQP, such as ["mq1:5671", "mq2:5671"]; '
        "the port without TLS is usually 5672",
    )
    vhost: str = Field(default="/", min_length=1, description="the virtual host, for CipherMQ only")
    user: str = Field(
        default="ciphermq",
        min_length=1,
        description="the user's name; it needs all permissions in the virtual host",
    )
    password: SecretStr | None = Field(
        default=None, description="the user's password; or give password_path"
    )
    password_path: Path | None = Field(
        default=None, description='a file that holds the password and nothing else; "" for none'
    )
    password_command: SecretStr | None = Field(
        default=None, description='a shell command that prints the password; "" for none'
    )
    tls: bool | Literal["auto"] = Field(
        default="auto",
        description="true or false: connect with TLS (amqps), and verify certificates and names; "
        "or auto: true, unless all addresses are on this machine",
    )
    ca_cert_path: Path | None = Field(
        default=None,
        description="the CA of the nodes' certificates, a PEM file; \"\": the system's",
    )
    confirm_seconds: SecondsValue = Field(
        default=30.0,
        ge=1,
        le=600,
        description="seconds within which RabbitMQ must confirm a batch, 1 to 600; then the sender "
        "is told to try again",
    )
    management_urls: _ManagementUrls = Field(
        default=(),
        description='a list of URLs of the nodes\' management API, such as ["https://mq1:15671"], '
        "at which the server looks for policies that can lose messages; the user needs the tag "
        "management; "
        '"" for none',
    )

    _absent = field_validator(
        "password", "password_path", "password_command", "ca_cert_path", mode="before"
    )(none_when_empty)

    @model_validator(mode="after")
    def _refuse_password_without_tls(self) -> Self:
        if self.uses_tls and (exposed := self.unencrypted_management_urls()):
            raise ValueError(
                f"management_urls has {exposed[0]}, which would get the password without TLS "
                "although the nodes use TLS: write https://, usually with the port 15671"
            )
        return self

    @property
    def remote_nodes(self) -> list[Address]:
        """The nodes that are reached over a network."""
        return [node for node in self.addresses if not is_loopback(node.host)]

    @property
    def uses_tls(self) -> bool:
        """Whether the connections to the nodes use TLS."""
        return bool(self.remote_nodes) if self.tls == "auto" else self.tls

    def unencrypted_management_urls(self) -> list[str]:
        """Return the management URLs that are reached over a network without TLS."""
        return [
            url
            for url in self.management_urls
            if url.startswith("http:") and not is_loopback(urlsplit(url).hostname or "")
        ]

    def secret(self) -> str:
        """Return the password from the setting, its file or its command.

        Raises `ConfigError` if it is missing, and `KeyServiceFailed` if its command fails.
        """
        secret = secret_of(
            "engine.password", self.password, self.password_path, self.password_command
        )
        if not secret:
            raise ConfigError("engine.password is missing: set it, or set engine.password_path")
        return secret
