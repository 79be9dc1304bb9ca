"""``[engine]``: where the queues are, in the broker's own journal or in a RabbitMQ cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final, Literal

from pydantic import (
    BeforeValidator,
    Field,
    PlainSerializer,
    PlainValidator,
    SecretStr,
    field_validator,
)
from pydantic_settings import NoDecode

from ciphermq.errors import ConfigError
from ciphermq.settings.section import Section, none_when_empty, secret_of
from ciphermq.settings.values import Address, SecondsValue, parse_address, parse_names

_AMQP_PORT: Final = 5672

_Node = Annotated[
    Address,
    PlainValidator(lambda value: parse_address(value, _AMQP_PORT)),
    PlainSerializer(str, return_type=str),
]
_Nodes = Annotated[tuple[_Node, ...], NoDecode, BeforeValidator(parse_names)]


class EngineSection(Section):
    """``[engine]``: where the queues are. All keys but ``kind`` are for RabbitMQ."""

    kind: Literal["embedded", "rabbitmq"] = Field(
        default="embedded",
        description='"embedded": in this broker\'s journal; "rabbitmq": in a RabbitMQ cluster, '
        "which several servers share, with a [database] for all of them",
    )
    addresses: _Nodes = Field(
        default=(),
        description='a list of the nodes\' addresses for AMQP, such as ["mq1:5672", "mq2:5672"]; '
        "the port for TLS is usually 5671",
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
    tls: bool = Field(
        default=False,
        description="true or false: connect with TLS (amqps), and verify certificates and names",
    )
    ca_cert_path: Path | None = Field(
        default=None,
        description="the authority of the nodes' certificates, a PEM file; \"\": the system's",
    )
    confirm_seconds: SecondsValue = Field(
        default=30.0,
        ge=1,
        le=600,
        description="seconds within which RabbitMQ must confirm a batch, 1 to 600; then the sender "
        "is told to try again",
    )

    _absent = field_validator("password", "password_path", "ca_cert_path", mode="before")(
        none_when_empty
    )

    def secret(self) -> str:
        """The password, from the setting or its file; `ConfigError` when there is none."""
        secret = secret_of("engine.password", self.password, self.password_path)
        if not secret:
            raise ConfigError("engine.password is missing: give it or password_path")
        return secret
