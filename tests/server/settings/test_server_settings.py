"""A server's configuration: its values, and the errors for wrong ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq._common import limits
from ciphermq._common.patterns import matches
from ciphermq.errors import ConfigError
from ciphermq.server.settings import Address, load_server_settings, render_config, render_settings
from ciphermq.server.settings.server import sections
from support.user.config_errors import assert_names


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return tmp_path / "config.toml"


def fault(config: Path, text: str) -> str:
    """Return the error message for this file."""
    config.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_server_settings(config)
    return str(caught.value)


def test_an_empty_file_gives_the_defaults_beside_it(config: Path) -> None:
    config.write_text("")
    settings = load_server_settings(config)
    assert settings.server.address == Address("127.0.0.1", 7443)
    assert settings.server.max_connections == limits.MAX_CONNECTIONS
    assert settings.tls.cert_path == config.parent / "server.crt"
    assert settings.storage.directory == config.parent / "data"
    assert settings.logging.directory == config.parent / "logs"
    assert settings.access.administrators == ("admin",)


def test_the_written_file_is_the_defaults_and_complete(config: Path) -> None:
    config.write_text("")
    defaults = load_server_settings(config)
    text = render_config()
    config.write_text(text)
    assert load_server_settings(config) == defaults
    head, body = text.split("\n\n", 1)
    assert all(line.startswith("#") for line in head.splitlines())
    config.write_text("\n" + body.replace("\n# ", "\n"))
    assert load_server_settings(config) == defaults, "each commented default is what it says"
    for name, section in sections().items():
        assert f"[{name}]" in text
        for key in section.model_fields:
            assert f"{key} = " in text


def test_the_written_file_has_the_address_asked_for(config: Path) -> None:
    config.write_text(render_config(address="[::1]:0"))
    assert load_server_settings(config).server.address == Address("::1", 0)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("localhost:1", Address("localhost", 1)),
        ("localhost", Address("localhost", 7443)),
        ("0.0.0.0:7443", Address("0.0.0.0", 7443)),
        ("[::]:7443", Address("::", 7443)),
        ("[::1]", Address("::1", 7443)),
    ],
)
def test_addresses_are_parsed_into_host_and_port(config: Path, text: str, address: Address) -> None:
    config.write_text(f'[server]\naddress = "{text}"')
    found = load_server_settings(config).server.address
    assert found == address
    assert Address(*found) == address


def test_zeromq_is_listened_on_only_if_configured(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for text, address in (
        ("", None),
        ('[server]\nzmq_address = ""', None),
        ('[server]\nzmq_address = "0.0.0.0:7444"', Address("0.0.0.0", 7444)),
    ):
        config.write_text(text)
        settings = load_server_settings(config)
        assert settings.server.zmq_address == address
        config.write_text(render_settings(settings))
        assert load_server_settings(config).server.zmq_address == address
    monkeypatch.setenv("CIPHERMQ_SERVER__ZMQ_ADDRESS", "[::1]:1")
    assert load_server_settings(config).server.zmq_address == Address("::1", 1)
    monkeypatch.delenv("CIPHERMQ_SERVER__ZMQ_ADDRESS")
    assert "'port'" in fault(config, '[server]\nzmq_address = "host:port"')


def test_an_address_is_written_as_it_is_read() -> None:
    assert str(Address("::1", 7443)) == "[::1]:7443"
    assert str(Address("localhost", 1)) == "localhost:1"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("localhost:99999", "'99999'"),
        ("localhost:", "''"),
        (":7443", "missing"),
        ("::1:7443", "IPv6"),
        ("[::1:7443", "bracket"),
        ("a b:1", "spaces"),
    ],
)
def test_a_bad_address_is_shown_with_what_is_allowed(config: Path, text: str, why: str) -> None:
    message = fault(config, f'# mine\n[server]\naddress = "{text}"\n')
    assert message.startswith(f'{config}, line 3: server.address = "{text}": ')
    assert why in message
    assert "allowed: HOST:PORT" in message


def test_paths_in_the_file_are_relative_to_it(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir("/")
    config.write_text('[storage]\ndirectory = "elsewhere"\n[tls]\ncert_path = "/abs/x.crt"\n')
    settings = load_server_settings(config)
    assert settings.storage.directory == config.parent / "elsewhere"
    assert settings.tls.cert_path == Path("/abs/x.crt")


def test_a_relative_config_path_gives_absolute_directories(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config.write_text("")
    monkeypatch.chdir(config.parent)
    assert load_server_settings(Path("config.toml")).storage.directory == config.parent / "data"


def test_an_empty_log_directory_switches_log_files_off(config: Path) -> None:
    config.write_text('[logging]\ndirectory = ""\n')
    assert load_server_settings(config).logging.directory is None


def test_the_environment_goes_before_the_file(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config.write_text('[server]\naddress = "localhost:1"\nmax_connections = 7\n')
    monkeypatch.setenv("CIPHERMQ_SERVER__ADDRESS", "localhost:2")
    monkeypatch.setenv("CIPHERMQ_STORAGE__DIRECTORY", "here")
    monkeypatch.setenv("CIPHERMQ_LOGGING__CONSOLE", "no")
    monkeypatch.setenv("CIPHERMQ_ACCESS__ADMINISTRATORS", "root, boss")
    monkeypatch.setenv("CIPHERMQ_HOME", "/somewhere")
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "hush")
    working = tmp_path / "working"
    working.mkdir()
    monkeypatch.chdir(working)
    settings = load_server_settings(config)
    assert settings.server.address == Address("localhost", 2)
    assert settings.server.max_connections == 7
    assert settings.storage.directory == working / "here"
    assert settings.logging.console is False
    assert settings.access.administrators == ("root", "boss")
    assert "hush" not in repr(settings)


def test_a_bad_override_names_the_variable(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CIPHERMQ_SERVER__MAX_CONNECTIONS", "many")
    message = fault(config, "[server]\nmax_connections = 5\n")
    assert message.startswith("environment variable CIPHERMQ_SERVER__MAX_CONNECTIONS: ")
    assert '"many"' in message


@pytest.mark.parametrize(
    ("variable", "hint"),
    [
        ("CIPHERMQ_SERVR__ADDRESS", "'server'"),
        ("CIPHERMQ_SERVER__ADRESS", "'address'"),
        ("CIPHERMQ_SERVER", "'server'"),
    ],
)
def test_a_misspelt_override_is_an_error(
    config: Path, monkeypatch: pytest.MonkeyPatch, variable: str, hint: str
) -> None:
    monkeypatch.setenv(variable, "localhost:1")
    message = fault(config, "")
    assert hint.replace("'", '"') in message or hint in message
    assert "CIPHERMQ_" in message


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "[server]\n\nadress = 1\n",
            "line 3: [server]…'adress'…'address'",
        ),
        ("[servr]\n", "line 1…[servr]…'server'"),
        ("xyzzy = 1\n", "line 1…[xyzzy]…server, tls,"),
        ("[tls]\nxyzzy = 1\n", "[tls]…'xyzzy'…cert_path, key_path,"),
        ("server = 3\n", "line 1: [server]…section…3"),
        ("server = { address = 5 }\n", "line 1: server.address = 5"),
        ("server.address = 5\n", "line 1: server.address = 5"),
        ("[limits]\nmax_queues = 0\n", "line 2: limits.max_queues = 0"),
        ("[logging]\nlevel = 'loud'\n", "level = \"loud\"…'debug', 'info'"),
        ("[access]\nadministrators = ['']\n", "line 2: access.administrators = "),
        ("[server]\ndrain_seconds = nan\n", "line 2: server.drain_seconds = nan"),
        ("[limits]\nmax_queues = 0\nmax_exchanges = 0\n", "1 more"),
    ],
)
def test_an_error_names_line_key_and_value(config: Path, text: str, message: str) -> None:
    assert_names(fault(config, text), message)


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        ('clients = ["a"]\nactions = ["publsh"]', 'actions = "publsh"'),
        ('client = ["a"]\nactions = ["publish"]', "'client'…'clients'"),
    ],
)
def test_a_typo_in_a_rule_is_reported_first(config: Path, rule: str, message: str) -> None:
    found = fault(config, f'[[access.rules]]\n{rule}\nobjects = ["queue:jobs"]\n')
    assert_names(found, message)
    assert ("1 more" in found) == ("client =" in rule)  # 'clients' is missing, too


def test_a_syntax_error_has_its_line(config: Path) -> None:
    assert "TOML" in (message := fault(config, "[server]\naddress = \n"))
    assert "line 2" in message


def test_a_missing_file_says_how_to_make_one(config: Path) -> None:
    with pytest.raises(ConfigError, match="ciphermq init"):
        load_server_settings(config)


def test_variables_and_a_tilde_in_paths_are_expanded(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", "/run/credentials/ciphermq")
    monkeypatch.setenv("HOME", "/home-of-mine")
    monkeypatch.setenv("CIPHERMQ_TLS__CA_CERT_PATH", "$CREDENTIALS_DIRECTORY/ca.crt")
    config.write_text(
        '[tls]\nkey_path = "$CREDENTIALS_DIRECTORY/server.key"\ncert_path = "~/server.crt"\n'
        'crl_path = "$NOBODY_SET_THIS/crl.pem"\n'
    )
    tls = load_server_settings(config).tls
    assert tls.key_path == Path("/run/credentials/ciphermq/server.key")
    assert tls.ca_cert_path == Path("/run/credentials/ciphermq/ca.crt")
    assert tls.cert_path == Path("/home-of-mine/server.crt")
    assert tls.crl_path == config.parent / "$NOBODY_SET_THIS" / "crl.pem"


def test_an_existing_path_with_a_dollar_sign_is_not_expanded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where `$` was not replaced, a broker has made such a directory for its messages."""
    monkeypatch.setenv("PLACE", "elsewhere")
    home = tmp_path / "$PLACE"
    (home / "$PLACE" / "data").mkdir(parents=True)
    config = home / "config.toml"
    config.write_text(
        '[storage]\ndirectory = "$PLACE/data"\n[tls]\ncert_path = "new.crt"\n'
        'key_path = "$PLACE/new.key"\n'
    )
    settings = load_server_settings(config)
    assert settings.storage.directory == home / "$PLACE" / "data"
    assert settings.tls.cert_path == home / "new.crt"
    assert settings.tls.key_path == home / "elsewhere" / "new.key"


def test_a_file_that_is_not_text_is_refused(config: Path) -> None:
    config.write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError, match="UTF-8"):
        load_server_settings(config)


def test_a_directory_in_place_of_the_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=tmp_path.name):
        load_server_settings(tmp_path)


def test_what_may_be_a_secret_is_not_shown(config: Path) -> None:
    message = fault(config, '[server]\npassphrase = "hunter2"\n')
    assert "hunter2" not in message
    assert "'passphrase'" in message


def test_a_long_value_is_cut(config: Path) -> None:
    assert len(fault(config, f'[server]\naddress = "{"x" * 5000}:y"\n')) < 1000


def rules(*entries: str) -> str:
    """A file with these tables of rules, each with members that are good unless it has its own."""
    good = {"clients": '["a"]', "actions": '["consume"]', "objects": '["queue:jobs"]'}
    text = "[access.groups]\nworkers = ['worker-*']\n"
    for entry in entries:
        name, _, value = entry.partition(" = ")
        members = good | {name: value}
        text += "[[access.rules]]\n" + "".join(f"{key} = {members[key]}\n" for key in members)
    return text


def test_rules_are_read_and_written_as_they_were(config: Path) -> None:
    config.write_text(rules('clients = ["@workers", "b"]', 'objects = ["*"]'))
    access = load_server_settings(config).access
    first, second = access.rules
    assert [*access.clients_of(first)] == ["worker-*", "b"]
    assert [str(each) for each in second.patterns] == ["queue:*", "exchange:*", "broker"]
    config.write_text(render_settings(load_server_settings(config)))
    assert load_server_settings(config).access == access


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ('actions = ["consme"]', 'line 9: access.rules, number 2: actions = "consme"'),
        ('clients = ["bob smith"]', "line 8: access.rules, number 2: clients = ['bob smith']: "),
        ('clients = ["dead.x*"]', "'dead.x*'…dead."),
        ("clients = []", "clients = []: "),
        ('clients = ["@drivers"]', "rule 2…'@drivers'…workers"),
        ('objects = ["jobs"]', "'jobs'…queue:NAME"),
        ('objects = ["exchange:"]', "default_exchange"),
        ('objects = ["broker"]', "consume…'broker'…administer"),
        ('object = ["queue:jobs"]', "'object'…'objects'"),
        ('actions = ["purge"]\nobjects = ["exchange:e"]', "purge…'exchange:e'"),
    ],
)
def test_a_rule_that_cannot_apply_is_an_error(config: Path, entry: str, message: str) -> None:
    text = rules("clients = ['a']", entry)
    if entry.startswith('actions = ["purge"]'):
        text = text[: text.rindex("objects")]
    assert_names(fault(config, text), message)


_RULE = """[[access.rules]]
clients = ["bob"]
actions = ["consume"]
objects = ["queue:jobs"]
"""


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (_RULE.replace("[[", "[").replace("]]", "]"), "[[access.rules]]"),
        (_RULE.replace("rules", "rule"), "line 1: [access]…'rule'…'rules'"),
        (_RULE.replace('["bob"]', '"bob"'), 'line 2: access.rules, number 1: clients = "bob"'),
        (_RULE.replace('"bob"', "7"), "line 2: access.rules, number 1: clients = 7"),
        (_RULE.replace('["consume"]', '"consume"'), 'actions = "consume"…list'),
        (_RULE.replace("consume", "Consume"), "'publish', 'consume', 'configure'"),
        (_RULE.replace("queue:", "queue: "), "space"),
        (_RULE.replace("bob", "worker-?"), "'worker-?'"),
        (_RULE.partition("objects")[0], "line 1: access.rules, number 1: 'objects'…missing"),
        (_RULE + 'default_exchange = "closed"\n', "line 5: access.rules, number 1: 'default_excha"),
        (_RULE + "[access]\n[access]\n", "already"),
        ('[access]\ndefault_exchange = "shut"\n', 'line 2: access.default_exchange = "shut"'),
        ("[access]\ndefault_exchange = true\n", "access.default_exchange = True"),
        (
            '[access.groups]\nworkers = "bob"\n',
            'line 2: access.groups.workers = "bob"…list',
        ),
        ('[access.groups]\nadministrators = ["bob"]\n', "'administrators'…[access.groups]"),
        ('[access]\nrules = ["bob"]\n', "access.rules, number 1…table"),
        ('[access.groups]\nall = ["@workers"]\n', "'all'…'@workers'"),
        ('[access.groups]\n"my men" = ["bob"]\n', "'my men'"),
    ],
)
def test_the_error_names_each_common_mistake_in_rules(
    config: Path, text: str, message: str
) -> None:
    assert_names(fault(config, text), message)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_rules_saved_by_a_windows_editor_are_read(config: Path, encoding: str) -> None:
    config.write_bytes(_RULE.replace("\n", "\r\n").encode(encoding))
    (rule,) = load_server_settings(config).access.rules
    assert (rule.clients, rule.objects) == (("bob",), ("queue:jobs",))
    config.write_bytes(_RULE.replace("consume", "consme").replace("\n", "\r\n").encode(encoding))
    with pytest.raises(ConfigError, match=r"line 3: access\.rules, number 1"):
        load_server_settings(config)


def test_rules_together_with_allow_all_are_refused(config: Path) -> None:
    text = rules("clients = ['a']").replace("[access.groups]", "[access]\nallow_all = true\n", 1)
    assert "allow_all = false" in fault(config, text.replace("workers", "#"))


def test_patterns_are_compared_in_little_time() -> None:
    for pattern, text, equal in (
        ("jobs", "jobs", True),
        ("jobs", "jobs.eu", False),
        ("jobs*", "jobs", True),
        ("*.eu", "jobs.eu", True),
        ("a*b*c", "a1b2b3c", True),
        ("a*b*c", "acb", False),
        ("ab*ba", "aba", False),
        ("*a" * 60 + "b", "a" * 255, False),
    ):
        assert matches(pattern, text) is equal, pattern
