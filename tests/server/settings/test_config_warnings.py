"""What ``config check`` warns of: connections without verified TLS, and ineffective settings."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.errors import ConfigError
from ciphermq.server.settings import (
    ServerSettings,
    load_server_settings,
    render_config,
    render_settings,
)
from ciphermq.server.settings.connections import postgresql_warnings, rabbitmq_warnings
from ciphermq.server.settings.ineffective import ineffective_settings
from support.queues.deployment import make_deployment

LOCAL = ["localhost", "LocalHost.", "127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1"]
REMOTE = [
    "db.example.org",
    "192.0.2.7",
    "2001:db8::1",
    "::ffff:192.0.2.7",
    "localhost.example.org",
    "127.0.0.1.example.org",
]
CLUSTER = '[database]\n[engine]\nkind = "rabbitmq"\n'
RULE = 'rules = [{clients = ["%s"], actions = ["peek"], objects = ["queue:a"]}]'


def load(folder: Path, text: str) -> ServerSettings:
    (folder / "config.toml").write_text(text)
    return load_server_settings(folder / "config.toml", secrets=False)


def node(host: str) -> str:
    return f"[{host}]:5672" if ":" in host else f"{host}:5672"


@pytest.mark.parametrize("host", LOCAL + REMOTE)
def test_only_a_host_on_another_machine_needs_tls(tmp_path: Path, host: str) -> None:
    text = f'[database]\nhost = "{host}"\ntls = "prefer"\n'
    text += f'[engine]\nkind = "rabbitmq"\naddresses = ["{node(host)}"]'
    assert load(tmp_path, text).engine.uses_tls == (host in REMOTE)
    settings = load(tmp_path, f"{text}\ntls = false")
    found = [*rabbitmq_warnings(settings), *postgresql_warnings(settings, {})]
    assert [host in each for each in found] == ([True, True] if host in REMOTE else [])


def test_each_remote_node_is_named(tmp_path: Path) -> None:
    text = f'{CLUSTER}addresses = ["localhost", "mq1", "mq2:5673"]\n'
    assert not list(rabbitmq_warnings(load(tmp_path, text)))
    (warning,) = rabbitmq_warnings(load(tmp_path, f"{text}tls = false"))
    assert " mq1:5672, mq2:5673 " in warning
    assert "localhost" not in warning
    assert not list(rabbitmq_warnings(load(tmp_path, f"{text}tls = true")))


def test_the_embedded_engine_logs_in_to_rabbitmq_only_with_a_database(tmp_path: Path) -> None:
    text = '[engine]\nkind = "embedded"\naddresses = ["mq1"]\ntls = false\n'
    assert not list(rabbitmq_warnings(load(tmp_path, text)))
    assert list(rabbitmq_warnings(load(tmp_path, f"{text}[database]")))


@pytest.mark.parametrize(
    ("keys", "warns"),
    [
        ('host = "db"', False),
        ('host = "db"\ntls = "off"', True),
        ('host = "db"\ntls = "prefer"\nca_cert_path = "ca.crt"', True),
        ('host = "db"\nca_cert_path = "ca.crt"', False),
        ('host = "db"\ntls = "verify"', False),
        ('host = "/run/postgresql"\ntls = "off"', False),
        ('host = "localhost,db"\ntls = "prefer"', True),
    ],
)
def test_postgresql_must_be_verified(tmp_path: Path, keys: str, warns: bool) -> None:
    settings = load(tmp_path, f"[database]\n{keys}")
    assert len(list(postgresql_warnings(settings, {}))) == warns
    found = list(postgresql_warnings(settings, {"PGSSLMODE": "verify-full", "PGHOST": "db"}))
    assert ["PGSSLMODE" in each for each in found] == [True] * warns


@pytest.mark.needs("v1")
def test_a_file_of_1x_is_warned_of_too(tmp_path: Path) -> None:
    settings = load(
        tmp_path, '[server]\nconnection_type = "tls"\n[database]\nhost = "db"\ntls = "off"'
    )
    assert len(list(postgresql_warnings(settings, {}))) == 1


def test_the_password_in_a_url_is_never_shown(tmp_path: Path) -> None:
    settings = load(tmp_path, '[database]\nhost = "postgres://me:hunter2@db/x"\ntls = "off"')
    found = [*postgresql_warnings(settings, {}), *ineffective_settings(settings, {})]
    assert len(found) == 2
    with pytest.raises(ConfigError, match="URL") as refused:
        load(tmp_path, f'{CLUSTER}addresses = ["amqps://me:hunter2@mq1"]')
    assert "hunter2" not in f"{found} {refused.value}"


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ('[access]\nadministrators = ["admin, olga"]', "'admin, olga'"),
        ('[access]\nadministrators = ["ops-*"]', "'ops-*'"),
        ('[access]\ngroups = {workers = ["w-*"]}\n' + RULE % "workers", '"@workers"'),
        ('[access]\ngroups = {workers = ["w-*"]}', "access.groups.workers"),
        ('[access]\nallow_all = true\ndefault_exchange = "closed"', "access.default_exchange"),
        ('[http]\nhosts = ["*.example.org"]', "'*.example.org'"),
        ('[http]\naddress = ""\nhosts = ["example.org"]', "http.hosts"),
        ('[http]\naddress = "127.0.0.1:7443"', "server.address"),
        ("[server]\nmax_connections_per_client = 999999", "server.max_connections_per_client"),
        ('[engine]\naddresses = ["127.0.0.1:45672"]', "engine.addresses"),
        ('[database]\n[engine]\naddresses = ["127.0.0.1:45672"]', "engine.kind"),
        (f'{CLUSTER}ca_cert_path = "ca.crt"', "engine.ca_cert_path"),
        (f'{CLUSTER}addresses = ["mq1"]\ntls = true', "5671"),
        (f'{CLUSTER}addresses = ["mq1"]', "5671"),
        (f'{CLUSTER}addresses = ["mq1:5671"]\ntls = false', "5672"),
        (f'{CLUSTER}addresses = ["mq1:15672"]', "management"),
        ('[database]\ntls = "prefer"\nca_cert_path = "ca.crt"', "database.ca_cert_path"),
        ('[database]\nhost = "/run/postgresql"\ntls = "verify"', "database.tls"),
        ('[database]\nhost = "db1;db2"', "database.host"),
        ('[database]\nhost = "db1,db2:x"', "database.host"),
        ("[audit]\nenabled = false\nkeep_days = 7", "audit.keep_days"),
        ("[one_x]\ntls_1_2 = true", "one_x.tls_1_2"),
        ('[logging]\ndebug_file_path = "debug.log"', "logging.debug_file_path"),
        ('[logging]\ndirectory = ""\nrotation = "daily"', "logging.rotation"),
        ('[storage]\nat_rest_key_path = ""\n[token]\nlabel = "a"', "[token]"),
    ],
)
def test_an_ineffective_setting_is_named(tmp_path: Path, text: str, named: str) -> None:
    (warning,) = ineffective_settings(load(tmp_path, text), {})
    assert named in warning


@pytest.mark.parametrize(
    "text",
    [
        render_config(),
        '[access]\ngroups = {workers = ["w-*"]}\n' + RULE % "@workers",
        f'{CLUSTER}addresses = ["mq1:5671"]\ntls = true\nca_cert_path = "ca.crt"',
        '[database]\n[engine]\nkind = "embedded"\naddresses = ["mq1"]',
        '[server]\naddress = "127.0.0.1:0"\nmax_connections = 2\n[http]\naddress = "127.0.0.1:0"',
        pytest.param(
            '[server]\nconnection_type = "tls"\n[logging]\ndebug_file_path = "debug.log"',
            marks=pytest.mark.needs("v1"),
        ),
    ],
    ids=["new", "group", "cluster", "moved back", "any port", "1.x"],
)
def test_a_sound_file_has_no_warning(tmp_path: Path, text: str) -> None:
    settings = load(tmp_path, text)
    assert not list(ineffective_settings(settings, {}))
    assert not list(ineffective_settings(load(tmp_path, render_settings(settings)), {}))


def test_foreign_dead_letters_are_refused_in_new_and_older_files(tmp_path: Path) -> None:
    for text in render_config(), "", '[access]\nforeign_dead_letters = "refuse"\n':
        assert load(tmp_path, text).access.foreign_dead_letters == "refuse"


def test_a_variable_with_one_underscore_is_named(tmp_path: Path) -> None:
    environment = {"CIPHERMQ_HTTP_NAMES": "false", "CIPHERMQ_HOME": "d"}
    (warning,) = ineffective_settings(load(tmp_path, ""), environment)
    assert "CIPHERMQ_HTTP__NAMES" in warning


def test_hosts_may_be_copied_from_a_browser(tmp_path: Path) -> None:
    text = '[http]\nhosts = ["https://a.example.org/#queues", "b.example.org:7480, c.example.org"]'
    assert load(tmp_path, text).http.hosts == ("a.example.org", "b.example.org", "c.example.org")


def test_a_section_in_capitals_counts(tmp_path: Path) -> None:
    settings = load(tmp_path, '[http]\naddress = ""\n[HTTP]\nnames = false\n[Tls]\nkey_path = "k"')
    assert (settings.http.address, settings.http.names) == (None, False)
    assert settings.tls.key_path == tmp_path / "k"


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[http]\nnames = true\n[HTTP]\nnames = false", "already"),
        ("\n[HTTP]\nNAMES = false", "line 3: .*'names'"),
        ("[server]\nallow_all = false", r"\[access\]"),
        ("allow_all = false", r"\[access\]"),
        ("# mine\r[http]\rnames = false\r", "carriage return"),
        ("```toml\n[http]\n```\n", "Markdown"),
        ("[http]\nnames =\N{NO-BREAK SPACE}false", "NO-BREAK SPACE"),
        ("[http]\n\N{ZERO WIDTH SPACE}names = false", "ZERO WIDTH SPACE"),
        ('_env_prefix = "X_"', r"\[_env_prefix\]"),
    ],
)
def test_a_near_miss_is_refused_with_its_cause(tmp_path: Path, text: str, named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        load(tmp_path, text)


@pytest.mark.extended
@pytest.mark.needs("cluster")
def test_config_check_warns_without_connecting(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ["config", "check", "--config", str(make_deployment(tmp_path).config)]
    assert run([*words, "--strict"]) == 0
    assert not capsys.readouterr().err
    for key, value in {
        "ENGINE__KIND": "rabbitmq",
        "ENGINE__ADDRESSES": "mq.invalid",
        "ENGINE__PASSWORD": "x",
        "ENGINE__TLS": "false",
        "DATABASE__HOST": "db.invalid",
        "DATABASE__TLS": "prefer",
        "HTTP_NAMES": "false",
    }.items():
        monkeypatch.setenv(f"CIPHERMQ_{key}", value)
    monkeypatch.delattr(socket, "getaddrinfo")
    assert run(words) == 0
    lines = capsys.readouterr().err.splitlines()
    assert run([*words, "--json"]) == 0
    warnings = json.loads(capsys.readouterr().out)["warnings"]
    assert lines == [f"ciphermq: warning: {each}" for each in warnings]
    for warning, named in zip(warnings, ("mq.invalid", "db.invalid", "HTTP_NAMES"), strict=True):
        assert named in warning
    assert run([*words, "--strict"]) == 2


def test_an_empty_value_without_a_meaning_is_named(tmp_path, monkeypatch):
    assert not load(tmp_path, '[logging]\ndirectory = ""\n[access]\nadministrators = []').left_out
    (warning,) = load(tmp_path, '[storage]\ndirectory = ""').left_out
    assert "storage.directory is empty" in warning
    monkeypatch.setenv("CIPHERMQ_ACCESS__ADMINISTRATORS", "")
    (warning,) = load(tmp_path, "").left_out
    assert "CIPHERMQ_ACCESS__ADMINISTRATORS is empty" in warning
