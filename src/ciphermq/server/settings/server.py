"""The settings in a server's ``config.toml``: one class for each section, one member for each key.

Each member's description says what is allowed. It is part of the error for a wrong value, and the
comment beside the key in the file that ``ciphermq init`` writes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, get_args

from pydantic import BeforeValidator, Field, SecretStr, field_validator, model_validator
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from ciphermq._common import limits
from ciphermq.server.settings.access_rules import AccessSection
from ciphermq.server.settings.catalog import DatabaseSection, EncryptionSection, TokenSection
from ciphermq.server.settings.engine import EngineSection
from ciphermq.server.settings.section import Section, none_when_empty, secret_of
from ciphermq.server.settings.values import (
    DEFAULT_HTTP_PORT,
    Address,
    AddressValue,
    DaysValue,
    HostNames,
    HttpAddress,
    MebibytesValue,
    OptionalAddress,
    SecondsValue,
    parse_level,
)

ENVIRONMENT_PREFIX = "CIPHERMQ_"
ENVIRONMENT_DELIMITER = "__"

JOURNAL_DIRECTORY = "journal"
CATALOG_FILE = "catalog.db"
AUDIT_DIRECTORY = "audit"
MOVE_FILE = "engine-move.json"
"""The names of the files and directories inside ``storage.directory``."""

LogLevel = Annotated[Literal["debug", "info", "warning", "error"], BeforeValidator(parse_level)]


class ServerSection(Section):
    """``[server]``: addresses, connections and shutdown."""

    address: AddressValue = Field(
        default=Address("127.0.0.1", 7443),
        description="HOST:PORT to listen on; 0.0.0.0 or [::] for every interface, port 0 for any",
    )
    zmq_address: OptionalAddress = Field(
        default=None,
        description='HOST:PORT for connections over ZeroMQ (zmq+tls://), usually port 7444; "": '
        "none",
    )
    connection_type: str | None = Field(
        default=None,
        description="any text; marks a configuration of CipherMQ 1.x. Connections always use "
        "mutual TLS",
    )
    max_connections: int = Field(
        default=limits.MAX_CONNECTIONS,
        ge=1,
        le=1_000_000,
        description="connections, 1 to 1000000; fewer if the process may open fewer files",
    )
    max_connections_per_client: int = Field(
        default=limits.MAX_CONNECTIONS_PER_CLIENT,
        ge=1,
        le=1_000_000,
        description="connections of one client, 1 to 1000000",
    )
    drain_seconds: SecondsValue = Field(
        default=10.0,
        ge=0,
        le=3600,
        description="seconds that clients get to finish when the server stops, 0 to 3600",
    )

    _absent = field_validator("connection_type", mode="before")(none_when_empty)


class TlsSection(Section):
    """``[tls]``: the broker's certificate, and the CA that it trusts."""

    cert_path: Path = Field(
        default=Path("server.crt"), description="the server's certificate chain, a PEM file"
    )
    key_path: Path = Field(
        default=Path("server.key"), description="its private key, a PEM file of mode 0600"
    )
    key_password_path: Path | None = Field(
        default=None,
        description='a file that holds the password of an encrypted key_path; "": it is not '
        "encrypted",
    )
    ca_cert_path: Path = Field(
        default=Path("ca.crt"),
        description="the CA whose clients may connect, a PEM file (the certificate only)",
    )
    crl_path: Path | None = Field(
        default=Path("crl.pem"),
        description='the CA\'s CRL (revocation list), a PEM file; "" for none, as in 1.x: then no '
        "client can be revoked, and no batch of cmq/2 be verified",
    )

    dedicated_issuer: bool = Field(
        default=False,
        description="true or false: the CA, such as cert-manager's, issues for this queue only, so "
        'each client\'s certificate may sign, and crl_path may be ""',
    )

    reload_seconds: SecondsValue = Field(
        default=limits.TRUST_POLL,
        ge=0,
        le=3600,
        description="seconds between checks for changed files, [access] included, up to 3600; "
        "0: only on SIGHUP",
    )

    allow_authority_key: bool = Field(
        default=False,
        description="true or false: start although the CA's private key is in the same "
        "directory, as in 1.x; an intruder could then issue certificates",
    )

    _absent = field_validator("crl_path", "key_password_path", mode="before")(none_when_empty)

    def key_password(self) -> str | None:
        """Return the private key's password; None if the key is not encrypted.

        Raises `ConfigError` if the password can't be read.
        """
        return secret_of("tls.key_password", None, self.key_password_path)


class StorageSection(Section):
    """``[storage]``: where the broker keeps its data."""

    directory: Path = Field(
        default=Path("data"), description="a directory for the journal and the catalog"
    )
    at_rest_key_path: Path | None = Field(
        default=Path("at-rest.key"),
        description="the key that encrypts the catalog's key records, a file of mode 0600, "
        'optionally wrapped by `ciphermq hsm wrap`; "": derived from '
        "encryption.aes_key",
    )
    at_rest_key_command: SecretStr | None = Field(
        default=None,
        description="a shell command that prints the at-rest key, in place of at_rest_key_path; "
        '"" for none',
    )
    reserve_mb: MebibytesValue = Field(
        default=limits.JOURNAL_RESERVE / limits.MIB,
        ge=0,
        le=1024 * 1024,
        description="MiB of disk for acknowledgements when the disk is full, 0 to 1048576",
    )
    metadata_days: DaysValue = Field(
        default=30.0,
        ge=0,
        le=3650,
        description="days that `ciphermq trace` can look back, 0 (none are kept) to 3650",
    )

    _absent = field_validator("at_rest_key_path", "at_rest_key_command", mode="before")(
        none_when_empty
    )

    @model_validator(mode="before")
    @classmethod
    def _no_default_file_beside_a_command(cls, values: object) -> object:
        if isinstance(values, dict) and values.get("at_rest_key_command"):
            return {"at_rest_key_path": "", **values}
        return values

    @property
    def journal_directory(self) -> Path:
        """The directory of the journal, which holds the contents of the queues."""
        return self.directory / JOURNAL_DIRECTORY

    @property
    def audit_directory(self) -> Path:
        return self.directory / AUDIT_DIRECTORY

    @property
    def catalog_path(self) -> Path:
        """The file of the catalog, which holds key records and metadata."""
        return self.directory / CATALOG_FILE

    @property
    def move_path(self) -> Path:
        """The file that records the progress of a move of the queues to another engine."""
        return self.directory / MOVE_FILE


class LoggingSection(Section):
    """``[logging]``: JSON lines to files, readable text on the console."""

    level: LogLevel = Field(default="info", description="debug, info, warning or error")
    directory: Path | None = Field(
        default=Path("logs"),
        description='a directory for info.log, error.log and debug.log; "" for no files',
    )
    info_file_path: Path | None = Field(
        default=None, description='a file instead of info.log; "" for none of its own'
    )
    debug_file_path: Path | None = Field(
        default=None, description='a file instead of debug.log; "" for none of its own'
    )
    error_file_path: Path | None = Field(
        default=None, description='a file instead of error.log; "" for none of its own'
    )
    rotation: Literal["never", "hourly", "daily"] = Field(
        default="never",
        description="never, hourly or daily (UTC): when to start a new file, besides by size",
    )
    max_size_mb: MebibytesValue = Field(
        default=64.0,
        gt=0,
        le=10_240,
        description="MiB after which a file is rotated, above 0 to 10240",
    )
    backups: int = Field(
        default=5, ge=0, le=1000, description="rotated files that are kept of each, 0 to 1000"
    )
    console: bool = Field(
        default=True, description="true or false: also write text to standard error"
    )
    messages: bool = Field(
        default=True,
        description="true or false: at level info, a line in the files for each message of 1.x and "
        "each batch that is published, delivered or acknowledged",
    )

    _absent = field_validator(
        "directory", "info_file_path", "debug_file_path", "error_file_path", mode="before"
    )(none_when_empty)


class AuditSection(Section):
    """``[audit]``: the record of who did what, in ``audit`` beneath ``storage.directory``."""

    enabled: bool = Field(
        default=True,
        description="true or false: record connections, refusals, changes and administrators' "
        "commands",
    )
    keep_days: DaysValue = Field(
        default=limits.AUDIT_DAYS,
        gt=0,
        le=36_500,
        description="days after which entries are removed, above 0 to 36500",
    )
    max_size_mb: MebibytesValue = Field(
        default=limits.AUDIT_BYTES / limits.MIB,
        ge=32,
        le=1024 * 1024,
        description="MiB that the trail may take before its oldest entries are removed, 32 to "
        "1048576",
    )


class LimitsSection(Section):
    """``[limits]``: the limits of one broker."""

    max_queues: int = Field(default=limits.MAX_QUEUES, ge=1, description="queues, from 1")
    max_exchanges: int = Field(default=limits.MAX_EXCHANGES, ge=1, description="exchanges, from 1")
    max_bindings: int = Field(default=limits.MAX_BINDINGS, ge=1, description="bindings, from 1")
    max_publish_window: int = Field(
        default=limits.MAX_PUBLISH_WINDOW,
        ge=1,
        le=4096,
        description="batches a connection may have unconfirmed, 1 to 4096",
    )
    max_payload_mb: MebibytesValue = Field(
        default=limits.MAX_PAYLOAD / limits.MIB,
        gt=0,
        le=limits.MAX_PAYLOAD / limits.MIB,
        description="MiB of the largest payload that comes in chunks, above 0 to 1048576",
    )


class HttpSection(Section):
    """``[http]``: metrics, health checks and a page for operators."""

    address: HttpAddress = Field(
        default=Address("127.0.0.1", DEFAULT_HTTP_PORT),
        description='HOST:PORT to serve them at; "": nowhere. When the port is taken, the broker '
        "starts without them",
    )
    names: bool = Field(
        default=True,
        description="true or false: show the names of queues and clients without a login. With "
        "true, the metrics include those names, and every user of this machine can read the web "
        "page. With false, the metrics omit the names, and the page requires a login",
    )
    hosts: HostNames = Field(
        default=(),
        description="a list of further host names that browsers may use to reach the broker, such "
        'as ["queue.example.org"]. IP addresses, localhost and this machine\'s own name always '
        "work. Other names are refused, because a hostile site could point its name at the broker",
    )


class DeliverySection(Section):
    """``[delivery]``: the deduplication window, and how long unfinished payloads are kept."""

    dedup_window_seconds: SecondsValue = Field(
        default=limits.DEDUP_WINDOW,
        gt=0,
        le=limits.DAY,
        description="seconds in which a duplicate batch is detected, above 0 to 86400",
    )
    max_dedup_entries: int = Field(
        default=limits.MAX_DEDUP_ENTRIES,
        ge=1,
        le=100_000_000,
        description="batches remembered in that window, 1 to 100000000",
    )
    unfinished_payload_days: DaysValue = Field(
        default=limits.PAYLOAD_IDLE / limits.DAY,
        gt=0,
        le=365,
        description="days after which a payload is deleted whose sender neither finishes nor "
        "continues it, above 0 to 365",
    )


class V1Section(Section):
    """``[one_x]``: clients of CipherMQ 1.x."""

    enabled: bool = Field(
        default=False,
        description="true or false: also accept clients of CipherMQ 1.x, which use its text "
        "protocol, on the same port. The broker recognises these clients because they offer no "
        "protocol in the TLS handshake (ALPN)",
    )
    tls_1_2: bool = Field(
        default=False,
        description="true or false: also accept TLS 1.2 from them; cmq/2 always uses TLS 1.3",
    )


class ServerSettings(BaseSettings):
    """A whole server's configuration.

    The constructor's values come from the file; the environment (``CIPHERMQ_SECTION__KEY``)
    overrides them. Use `load_server_settings`, which resolves paths and explains errors.
    """

    model_config = SettingsConfigDict(
        env_prefix=ENVIRONMENT_PREFIX,
        env_nested_delimiter=ENVIRONMENT_DELIMITER,
        extra="forbid",
        frozen=True,
    )

    server: ServerSection = ServerSection()
    tls: TlsSection = TlsSection()
    storage: StorageSection = StorageSection()
    engine: EngineSection = EngineSection()
    logging: LoggingSection = LoggingSection()
    audit: AuditSection = AuditSection()
    limits: LimitsSection = LimitsSection()
    delivery: DeliverySection = DeliverySection()
    access: AccessSection = AccessSection()
    http: HttpSection = HttpSection()
    one_x: V1Section = V1Section()
    database: DatabaseSection | None = None
    encryption: EncryptionSection | None = None
    token: TokenSection | None = None

    _left_out: tuple[str, ...] = ()

    @property
    def left_out(self) -> tuple[str, ...]:
        """The warnings from loading the file: for empty values, and for ignored 1.x settings."""
        return self._left_out

    @property
    def secret_commands(self) -> dict[str, str]:
        """The commands that give secrets, by the names of their settings."""
        commands = {
            "storage.at_rest_key_command": self.storage.at_rest_key_command,
            "database.password_command": self.database.password_command if self.database else None,
            "engine.password_command": self.engine.password_command,
        }
        return {name: each.get_secret_value() for name, each in commands.items() if each}

    @property
    def makes_at_rest_key(self) -> bool:
        """Whether the server creates its at-rest key if that is missing.

        The at-rest key encrypts the key records in the catalog, and `ciphermq init` normally
        creates it. A configuration file of CipherMQ 1.x must work without that command. So the
        server creates the key itself for such a file, unless the file has an ``aes_key`` to derive
        it from.
        """
        return self.server.connection_type is not None and self.encryption is None

    def with_left_out(self, sentences: tuple[str, ...]) -> ServerSettings:
        """Return a copy of the settings with these sentences as `left_out`."""
        copy = self.model_copy()
        copy._left_out = sentences  # noqa: SLF001  (of the same class)
        return copy

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Read the environment, then the file, but never a stray ``.env`` file."""
        return env_settings, init_settings


def sections() -> dict[str, type[Section]]:
    """Return each section's name and type, in the order of the file."""
    return {
        name: kind
        for name, field in ServerSettings.model_fields.items()
        for kind in get_args(field.annotation) or (field.annotation,)
        if issubclass(kind, Section)
    }


def optional_sections() -> set[str]:
    """Return the sections that may be absent, and whose mere presence turns something on."""
    return {name for name, field in ServerSettings.model_fields.items() if field.default is None}
