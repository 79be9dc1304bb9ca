"""Configuration files of CipherMQ 1.x, and the sections that came with them."""

from __future__ import annotations

import base64
from pathlib import Path

import pytest

from ciphermq.errors import ConfigError
from ciphermq.server.settings import Address, ServerSettings, load_server_settings
from ciphermq.server.settings.loader import check_files
from ciphermq.v1.settings import SHARED_EXCHANGES
from support.user.config_errors import assert_names

KEY = bytes(range(32))
KEY_TEXT = base64.b64encode(KEY).decode()

ONE_X = f"""
[server]
address = "127.0.0.1:5672"
connection_type = "tls"

[tls]
cert_path = "certs/server.crt"
key_path = "./certs/server.key"
ca_cert_path = "/abs/ca.crt"

[logging]
level = "INFO"
info_file_path = "logs/server_info.log"
debug_file_path = "logs/server_debug.log"
error_file_path = "logs/server_error.log"
rotation = "daily"
max_size_mb = 100

[database]
host = "db.example"
port = 5433
user = "mq"
password = "hunter2"
dbname = "queue"

[encryption]
algorithm = "x25519_chacha20_poly1305"
aes_key = "{KEY_TEXT}"
"""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return tmp_path / "config.toml"


def loaded(config: Path, text: str) -> ServerSettings:
    config.write_text(text)
    return load_server_settings(config)


def fault(config: Path, text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        loaded(config, text)
    return str(caught.value)


def test_a_file_of_1x_is_taken_as_it_is(config: Path) -> None:
    settings = loaded(config, ONE_X)
    here = config.parent
    assert settings.server.address == Address("127.0.0.1", 5672)
    assert settings.tls.cert_path == here / "certs/server.crt"
    assert settings.tls.key_path == here / "certs/server.key"
    assert settings.tls.ca_cert_path == Path("/abs/ca.crt")
    assert settings.logging.level == "info"
    assert settings.logging.info_file_path == here / "logs/server_info.log"
    assert settings.logging.error_file_path == here / "logs/server_error.log"
    assert settings.logging.rotation == "daily"
    assert settings.logging.max_size_mb == 100
    assert settings.database is not None
    assert (settings.database.host, settings.database.port) == ("db.example", 5433)
    assert (settings.database.user, settings.database.dbname) == ("mq", "queue")
    assert settings.database.secret() == "hunter2"
    assert settings.encryption is not None
    assert settings.encryption.key() == KEY


def test_a_file_from_before_there_were_sections_is_read(config: Path) -> None:
    lines = [
        'connection_type = "tls"',
        'address = "127.0.0.1:5672"',
        'cert_path = "certs/server.crt"',
        'key_path = "certs/server.key"',
        'ca_cert_path = "/abs/ca.crt"',
    ]
    settings = loaded(config, "\n".join(lines))
    assert settings.server.address == Address("127.0.0.1", 5672)
    assert settings.tls.cert_path == config.parent / "certs/server.crt"
    assert settings.tls.ca_cert_path == Path("/abs/ca.crt")
    assert settings.one_x.enabled
    assert settings.makes_at_rest_key
    lines[1] = "address = 'no port: here'"
    assert "line 2: server.address" in fault(config, "\n".join(lines))


def test_the_sqlite_file_of_1_3_is_no_postgresql(config: Path) -> None:
    before, after = ONE_X.split("[database]")
    after = after.split("[encryption]")[1]
    text = f'{before}[database]\ndbname = "public_keys.db"\n[encryption]{after}'
    settings = loaded(config, text)
    assert settings.database is None
    assert "SQLite" in settings.left_out[0]
    assert loaded(config, text.replace("public_keys.db", "keys")).database is not None


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_that_an_editor_of_windows_saved_is_read(config: Path, encoding: str) -> None:
    config.write_bytes(ONE_X.replace("\n", "\r\n").encode(encoding))
    assert load_server_settings(config).server.address == Address("127.0.0.1", 5672)


def test_a_1x_file_implies_the_behaviour_of_1x(config: Path) -> None:
    settings = loaded(config, ONE_X)
    assert settings.one_x.enabled
    assert settings.one_x.tls_1_2
    assert not settings.access.allow_all
    assert settings.access.rules == (SHARED_EXCHANGES,)
    assert settings.tls.crl_path is None
    assert settings.logging.directory is None
    assert settings.storage.at_rest_key_path is None
    assert settings.storage.directory == config.parent / "data"


def test_the_rules_of_a_1x_file_add_to_the_implied_rule(config: Path) -> None:
    rule = '[[access.rules]]\nclients = ["a"]\nactions = ["peek"]\nobjects = ["queue:q"]\n'
    own, implied = loaded(config, ONE_X + rule).access.rules
    assert (own.clients, implied) == (("a",), SHARED_EXCHANGES)


@pytest.mark.parametrize("value", ["true", "false"])
def test_allow_all_replaces_the_implied_rule(
    config: Path, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_file = loaded(config, f"{ONE_X}[access]\nallow_all = {value}\n").access
    monkeypatch.setenv("CIPHERMQ_ACCESS__ALLOW_ALL", value)
    for access in (in_file, loaded(config, ONE_X).access):
        assert (access.allow_all, access.rules) == (value == "true", ())


def test_a_new_file_implies_no_behaviour_of_1x(config: Path) -> None:
    settings = loaded(config, "")
    assert not settings.one_x.enabled
    assert not settings.one_x.tls_1_2
    assert not settings.access.allow_all
    assert settings.tls.crl_path == config.parent / "crl.pem"
    assert settings.storage.at_rest_key_path == config.parent / "at-rest.key"
    assert settings.database is None
    assert settings.encryption is None


def test_explicit_settings_in_a_1x_file_override_the_implied_ones(config: Path) -> None:
    text = ONE_X.replace('ca_cert_path = "/abs/ca.crt"', 'crl_path = "crl.pem"')
    text = text.replace("[logging]", '[logging]\ndirectory = "mine"')
    text += "\n[one_x]\ntls_1_2 = false\n[access]\nallow_all = false\n"
    text += '[storage]\nat_rest_key_path = "at-rest.key"\n'
    settings = loaded(config, text)
    assert settings.one_x.enabled
    assert not settings.one_x.tls_1_2
    assert not settings.access.allow_all
    assert settings.tls.crl_path == config.parent / "crl.pem"
    assert settings.logging.directory == config.parent / "mine"
    assert settings.storage.at_rest_key_path == config.parent / "at-rest.key"


def test_a_file_of_1x_without_a_database_uses_the_embedded_catalog(config: Path) -> None:
    text = ONE_X.split("[database]", maxsplit=1)[0] + "[encryption]\naes_key = '" + KEY_TEXT + "'\n"
    settings = loaded(config, text)
    assert settings.database is None
    assert settings.encryption is not None
    bare = loaded(config, ONE_X.split("[database]", maxsplit=1)[0])
    assert bare.encryption is None
    assert bare.storage.at_rest_key_path == config.parent / "at-rest.key"


@pytest.mark.parametrize(("level", "found"), [("WARN", "warning"), ("Trace", "debug")])
def test_log_levels_are_read_as_1x_spells_them(config: Path, level: str, found: str) -> None:
    assert loaded(config, f"[logging]\nlevel = '{level}'\n").logging.level == found


@pytest.mark.parametrize(
    ("was", "now", "found"),
    [
        ('level = "INFO"', 'level = ""', ("info", "daily", 100)),
        ('level = "INFO"', 'level = "info,tokio=warn"', ("info", "daily", 100)),
        ('"daily"', '""', ("info", "daily", 100)),
        ('"daily"', '"weekly"', ("info", "never", 100)),
        ("mb = 100", "mb = 0", ("info", "daily", 10)),
        ("mb = 100", "mb = 1000000", ("info", "daily", 10_240)),
    ],
)
def test_logging_settings_that_1x_accepted_are_accepted(
    config: Path, was: str, now: str, found: tuple[str, str, int]
) -> None:
    logging = loaded(config, ONE_X.replace(was, now)).logging
    assert (logging.level, logging.rotation, logging.max_size_mb) == found


def test_sections_of_later_1x_servers_are_reported_as_ineffective(config: Path) -> None:
    text = ONE_X + "[acl]\nadmin_cns = ['a']\n[rate_limit]\nenabled = true\n"
    settings = loaded(config, text)
    assert [sentence.split()[0] for sentence in settings.left_out] == [
        "[rate_limit]",
        "[acl]",
    ]
    assert loaded(config, ONE_X).left_out == ()


def test_the_environment_goes_before_a_file_of_1x(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_DATABASE__PASSWORD", "correct horse")
    monkeypatch.setenv("CIPHERMQ_DATABASE__PORT", "6000")
    monkeypatch.setenv("CIPHERMQ_ONE_X__TLS_1_2", "false")
    settings = loaded(config, ONE_X)
    assert settings.database is not None
    assert settings.database.secret() == "correct horse"
    assert (settings.database.host, settings.database.port) == ("db.example", 6000)
    assert not settings.one_x.tls_1_2
    assert settings.one_x.enabled


def test_the_environment_alone_can_name_a_database(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_DATABASE__HOST", "db.example")
    settings = loaded(config, "")
    assert settings.database is not None
    assert (settings.database.host, settings.database.user) == ("db.example", "ciphermq")


def test_a_trailing_line_feed_in_a_variable_is_removed(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key, value in {"USER": "mq", "PASSWORD": "two words ", "HOST": "db.example"}.items():
        monkeypatch.setenv(f"CIPHERMQ_DATABASE__{key}", f"{value}\n")
    settings = loaded(config, "")
    assert settings.database is not None
    assert (settings.database.host, settings.database.user) == ("db.example", "mq")
    assert settings.database.secret() == "two words "


def test_secrets_may_be_files(config: Path) -> None:
    (config.parent / "password").write_text("correct horse \n")
    (config.parent / "aes").write_text(KEY_TEXT + "\n")
    text = ONE_X.replace('password = "hunter2"', 'password_path = "password"')
    text = text.replace(f'aes_key = "{KEY_TEXT}"', 'aes_key_path = "aes"')
    settings = loaded(config, text)
    assert settings.database is not None
    assert settings.encryption is not None
    assert settings.database.secret() == "correct horse "
    assert settings.encryption.key() == KEY
    assert settings.storage.at_rest_key_path is None


def test_secrets_are_never_shown(config: Path) -> None:
    shown = repr(loaded(config, ONE_X)) + str(loaded(config, ONE_X).model_dump(mode="json"))
    assert "hunter2" not in shown
    assert KEY_TEXT not in shown


@pytest.mark.parametrize(
    ("text", "named"),
    [
        (
            ONE_X.replace(KEY_TEXT, "YOUR_BASE64_ENCODED_32_BYTE_AES_KEY"),
            "encryption.aes_key…not base64",
        ),
        (ONE_X.replace(KEY_TEXT, "aHVudGVyMg=="), "encryption.aes_key…7…32"),
        ("[encryption]\n", "encryption.aes_key…missing"),
        (
            ONE_X.split("[encryption]", maxsplit=1)[0],
            "[database]…one_x.enabled…encryption.aes_key",
        ),
        (
            "[one_x]\nenabled = true\n[database]\n",
            "[database]…one_x.enabled…encryption.aes_key",
        ),
        (ONE_X + "[acls]\n", "[acls]"),
        ("[acl]\n", "[acl]"),
        (
            ONE_X.replace('password = "h', 'password_path = "x"\npassword = "h'),
            "database.password…database.password_path…both",
        ),
        (
            ONE_X.replace('password = "hunter2"', 'password_path = "x"'),
            "database.password_path = …/x",
        ),
        (ONE_X.replace('"hunter2"', "2"), "database.password = (not shown)"),
        (ONE_X.replace("5433", "70000"), "line 21: database.port = 70000"),
        ("[database]\ntls = 'yes'\n", "line 2: database.tls = \"yes\"…'auto'"),
        ("[database]\npasword = 'hunter2'\n", "'password'"),
        ("database = 'hunter2'\n", "[database]…(not shown)"),
        ("[one_x]\nenable = true\n", "'enabled'"),
        ("[logging]\nrotation = 'weekly'\n", 'line 2: logging.rotation = "weekly"'),
        ("[storage]\nat_rest_key_path = ''\n", "storage.at_rest_key_path"),
    ],
)
def test_an_error_names_the_setting_and_no_secret(config: Path, text: str, named: str) -> None:
    found = fault(config, text)
    assert_names(found, named)
    assert found.startswith(str(config))
    for secret in ("hunter2", KEY_TEXT, "aHVudGVyMg"):
        assert secret not in found


def test_a_secrets_file_has_a_size_limit(config: Path) -> None:
    (config.parent / "password").write_text("x" * 5000)
    text = "[database]\npassword_path = 'password'\n"
    assert "long" in fault(config, text)


def test_the_files_it_reads_must_be_there_and_those_it_writes_need_not(config: Path) -> None:
    certs = config.parent / "certs"
    certs.mkdir()
    text = ONE_X.replace('"/abs/ca.crt"', '"certs/ca.crt"')
    settings = loaded(config, text)
    with pytest.raises(ConfigError, match=r"line 7: tls\.cert_path"):
        check_files(settings, config)
    for name in ("server.crt", "server.key", "ca.crt"):
        (certs / name).touch()
    check_files(settings, config)
    text = text.replace("[encryption]", "ca_cert_path = 'db.crt'\n[encryption]")
    with pytest.raises(ConfigError, match=r"database\.ca_cert_path"):
        check_files(loaded(config, text), config)
