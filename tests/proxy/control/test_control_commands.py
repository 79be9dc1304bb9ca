"""What every command answers, byte for byte, and what it changes."""

from __future__ import annotations

import asyncio
import json
import re
import ssl
from pathlib import Path

import pytest

from ciphermq.errors import CipherMQError, ConfigError
from ciphermq.proxy import limits
from ciphermq.proxy.changes import AddBackend
from ciphermq.proxy.control.commands import execute, failure, help_text
from ciphermq.proxy.control.lines import parse_line
from ciphermq.proxy.control.rules import with_addresses
from ciphermq.proxy.model import Backend, Configuration
from proxy.helpers.recording_proxy import RecordingProxy
from support.security.certificates import Certificates
from support.waiting import TIMEOUT


@pytest.fixture
def proxy(tmp_path: Path) -> RecordingProxy:
    return RecordingProxy(tmp_path / "proxy.toml")


async def _say(proxy: RecordingProxy, *lines: str) -> str:
    """The answer to the last of these, as a client sees it."""
    answer = ""
    for line in lines:
        words = parse_line(line.encode())
        try:
            answer = "".join([text async for text in execute(proxy, words.words, words.json)])
        except CipherMQError as error:
            answer = failure(error, words.json)
    return answer


async def _silently(proxy: RecordingProxy, *lines: str) -> None:
    for line in lines:
        assert await _say(proxy, line) == ""


_TWO = (
    "BACKEND ADD rmq1 dc1 127.0.0.1 5672",
    "BACKEND ADD down1 dc2 127.0.0.1 5673",
)


# --- BACKEND, FARM, MAP, DATACENTER ------------------------------------------------------------


@pytest.mark.parametrize("command", ["MAP FARM shop", "MAP BACKEND shop", "MAP DEFAULT"])
async def test_a_mapping_to_a_mistyped_name_is_accepted_with_a_warning_in_the_log(
    proxy: RecordingProxy, caplog: pytest.LogCaptureFixture, command: str
) -> None:
    await _silently(
        proxy, "BACKEND ADD green dc 127.0.0.1 5672", "FARM ADD green round-robin green"
    )
    await _silently(proxy, f"{command} green", f"{command} gren")
    (warning,) = caplog.messages
    assert "gren" in warning
    assert "known=green" in warning


async def test_added_backends_are_printed_as_text_and_json(proxy: RecordingProxy) -> None:
    await _silently(
        proxy,
        "BACKEND ADD rmq1 dc1 127.0.0.1 5672",
        "backend add rmq3 dc1 localhost 5672 send-proxy tls",
        "Backend Add_Dns rmq2 dc2 rmq.example.org 5671 TLS",
        "BACKEND ADD v2 dc1 127.0.0.1 5673 SEND-PROXY-V2",
        "BACKEND ADD six dc1 [::1] 5674",
    )
    assert await _say(proxy, "BACKEND PRINT") == (
        "rmq1 (dc1): 127.0.0.1 127.0.0.1:5672\n"
        "rmq2 (dc2): rmq.example.org :5671 TLS\n"
        f"rmq3 (dc1): localhost {proxy.configuration.backends['rmq3'].address}:5672"
        " PROXY PROTOCOL V1 ENABLED TLS\n"
        "six (dc1): ::1 [::1]:5674\n"
        "v2 (dc1): 127.0.0.1 127.0.0.1:5673 PROXY PROTOCOL V2 ENABLED\n"
    )
    assert json.loads(await _say(proxy, "--json BACKEND PRINT"))[0] == {
        "name": "rmq1",
        "datacenter": "dc1",
        "host": "127.0.0.1",
        "port": 5672,
        "address": "127.0.0.1",
    }


async def test_a_backend_is_replaced_drained_and_deleted(proxy: RecordingProxy) -> None:
    await _silently(
        proxy,
        *_TWO,
        "BACKEND REPLACE rmq1 dc1 127.0.0.2 5679",
        "BACKEND DRAIN rmq1",
        "BACKEND DELETE down1",
    )
    assert await _say(proxy, "BACKEND PRINT") == "rmq1 (dc1): 127.0.0.2 127.0.0.2:5679 DRAINED\n"
    await _silently(proxy, "BACKEND UNDRAIN rmq1", "BACKEND REPLACE_DNS rmq1 dc1 h 1")
    assert await _say(proxy, "BACKEND PRINT") == "rmq1 (dc1): h :1\n"


async def test_a_host_without_an_address_is_refused(proxy: RecordingProxy) -> None:
    answer = await _say(proxy, "BACKEND ADD rmq1 dc1 no%host.invalid 5672")
    assert answer.startswith("'no%host.invalid'")
    assert proxy.configuration == Configuration()


async def test_two_kinds_of_proxy_header_are_refused(proxy: RecordingProxy) -> None:
    line = "BACKEND ADD a dc1 127.0.0.1 5672 SEND-PROXY SEND-PROXY-V2"
    assert "SEND-PROXY or SEND-PROXY-V2" in await _say(proxy, line)


async def test_backend_health_shows_the_state_of_each_backend(proxy: RecordingProxy) -> None:
    proxy.known_health = {
        "down1": {"state": "resting", "failures": 3, "rest": 3.6, "error": "refused"},
        "six": {"state": "due", "failures": 1, "rest": 0.0, "error": "no Start"},
        "gone": {"state": "resting", "failures": 1, "rest": 1.0, "error": "refused"},
    }
    lines = (*_TWO, "BACKEND ADD six dc1 ::1 5672", "BACKEND HEALTH")
    assert await _say(proxy, *lines) == (
        "down1: resting for 4 s: refused\nrmq1: healthy\nsix: due: no Start\n"
    )
    assert json.loads(await _say(proxy, "--json BACKEND HEALTH"))["rmq1"] == {"state": "healthy"}


@pytest.mark.extended
async def test_farm_commands_change_and_print_farms(proxy: RecordingProxy) -> None:
    await _silently(
        proxy,
        *_TWO,
        "FARM ADD farmA round-robin rmq1 down1",
        "FARM ADD_MANUAL farmB round-robin rmq1",
        "FARM PARTITION farmA datacenter-affinity",
    )
    assert await _say(proxy, "FARM PRINT") == "farmA: rmq1 down1 \nfarmB: rmq1 \n"
    assert json.loads(await _say(proxy, "--json FARM PRINT"))[0]["partitions"] == [
        "datacenter-affinity"
    ]
    assert await _say(proxy, "FARM ADD f round-robin rmq1 x y") == (
        "Backend 'x' not found\n"
        "Backend 'y' not found\n"
        "Farm not inserted due to at least one missing Backend\n"
    )
    assert (await _say(proxy, "FARM ADD f fastest rmq1")).startswith("Selector 'fastest'")
    answer = await _say(proxy, "FARM PARTITION farmB best")
    assert re.search("'best'.*datacenter-affinity", answer)
    await _silently(proxy, "FARM DELETE farmB")
    assert await _say(proxy, "FARM PRINT") == "farmA: rmq1 down1 \n"
    await _silently(proxy, "FARM ADD none round-robin")
    farms = json.loads(await _say(proxy, "--json FARM PRINT"))
    assert {farm["name"]: farm["backends"] for farm in farms} == {
        "farmA": ["rmq1", "down1"],
        "none": [],
    }


async def test_map_commands_change_and_print_the_routes_of_vhosts(proxy: RecordingProxy) -> None:
    await _silently(
        proxy,
        "MAP BACKEND vb rmq1",
        "MAP FARM / farmA",
        'map farm "a b" farmA',
        "MAP FARM gone farmA",
        "MAP UNMAP gone",
        "MAP UNMAP never",
    )
    assert await _say(proxy, "MAP PRINT") == (
        '"/" => Farm:farmA\n"a b" => Farm:farmA\n"vb" => Backend:rmq1\n'
    )
    await _silently(proxy, "MAP DEFAULT farmB")
    assert json.loads(await _say(proxy, "--json MAP PRINT")) == {
        "vhosts": {"/": {"farm": "farmA"}, "a b": {"farm": "farmA"}, "vb": {"backend": "rmq1"}},
        "default": {"farm": "farmB"},
    }
    await _silently(proxy, "MAP REMOVE_DEFAULT")
    assert proxy.configuration.default is None


async def test_the_datacenter_is_set_printed_and_unset(proxy: RecordingProxy) -> None:
    assert await _say(proxy, "DATACENTER SET dc1", "DATACENTER PRINT") == "dc1\n"
    assert await _say(proxy, "--json DATACENTER PRINT") == '{"datacenter": "dc1"}\n'
    assert await _say(proxy, "DATACENTER UNSET", "DATACENTER PRINT") == "\n"


# --- LISTEN, TLS, LIMIT, AUTH, TIMEOUT ---------------------------------------------------------


async def test_listeners_are_started_printed_and_stopped(proxy: RecordingProxy) -> None:
    await _silently(
        proxy,
        "LISTEN START 5672",
        "LISTEN START 5672",
        "LISTEN START_SECURE 5671 PROXY ADDRESS 127.0.0.1",
        "listen start 5673 address ::1",
    )
    assert await _say(proxy, "LISTEN PRINT") == (
        "START_SECURE 5671 ADDRESS 127.0.0.1 PROXY\nSTART 5672\nSTART 5673 ADDRESS ::1\n"
    )
    assert json.loads(await _say(proxy, "--json LISTEN PRINT"))[1] == {"port": 5672}
    await _silently(proxy, "LISTEN STOP 5671 ADDRESS 127.0.0.1", "LISTEN STOP 5673")
    assert await _say(proxy, "LISTEN PRINT") == "START 5672\n"
    assert "port 1" in await _say(proxy, "LISTEN STOP 1")
    await _silently(proxy, "LISTEN STOP")
    assert await _say(proxy, "LISTEN PRINT") == ""


async def test_tls_settings_are_set_printed_and_removed(
    proxy: RecordingProxy, certificates: Certificates
) -> None:
    chain, key = certificates.directory / "server.crt", certificates.directory / "server.key"
    await _silently(
        proxy,
        f"TLS INGRESS CERT_CHAIN_FILE {chain}",
        f"TLS INGRESS RSA_KEY_FILE {key}",
        f"TLS INGRESS CA_CERT_FILE {chain}",
        f"TLS INGRESS TMP_DH_FILE {chain}",
        "TLS INGRESS VERIFY_MODE PEER fail_if_no_peer_cert",
        "TLS INGRESS CIPHERS SET ECDHE+AESGCM",
        f"TLS INGRESS SNI ADD *.Example.org {chain} {key}",
    )
    assert await _say(proxy, "TLS INGRESS PRINT") == (
        f"KEY_FILE {key}\nCERT_CHAIN_FILE {chain}\nCA_CERT_FILE {chain}\nTMP_DH_FILE {chain}\n"
        "VERIFY_MODE PEER FAIL_IF_NO_PEER_CERT\nCIPHERS ECDHE+AESGCM\n"
        f"SNI *.example.org {chain} {key}\n"
    )
    assert await _say(proxy, "TLS EGRESS PRINT") == ""
    assert json.loads(await _say(proxy, "--json TLS INGRESS PRINT"))["verify"] == [
        "peer",
        "fail_if_no_peer_cert",
    ]
    await _silently(proxy, "TLS INGRESS SNI DELETE *.example.org")
    assert proxy.configuration.ingress.certificates == ()
    await _silently(proxy, "TLS INGRESS RESET")
    assert proxy.configuration == Configuration()


async def test_a_chain_and_a_key_must_fit(
    proxy: RecordingProxy, certificates: Certificates, tmp_path: Path
) -> None:
    """Else each client would be cut off, and only the log would say why."""
    chain, key = certificates.directory / "server.crt", certificates.directory / "server.key"
    certificates.issue("other")
    other = certificates.directory / "other"
    turned = tmp_path / "turned.pem"
    turned.write_bytes((certificates.authority.path / "ca.crt").read_bytes() + chain.read_bytes())
    await _silently(proxy, "LISTEN START_SECURE 5670", f"TLS INGRESS KEY_FILE {key}")
    place = f"{turned} has the certificate of {key} in place 2: it must be the first"
    assert (await _say(proxy, f"TLS INGRESS CERT_CHAIN_FILE {turned}")).startswith(place)
    wrong = f"{key} is not the key of {other}.crt.\n"
    assert await _say(proxy, f"TLS INGRESS CERT_CHAIN_FILE {other}.crt") == wrong
    await _silently(proxy, f"TLS INGRESS CERT_CHAIN_FILE {chain}", "LISTEN START_SECURE 5671")
    # Chain and key are renewed one after the other. In between, a new listener is refused.
    await _silently(proxy, f"TLS INGRESS CERT_CHAIN_FILE {other}.crt")
    assert await _say(proxy, "LISTEN START_SECURE 5672") == wrong
    await _silently(proxy, f"TLS INGRESS KEY_FILE {other}.key", "LISTEN START_SECURE 5672")


async def test_ciphers_are_listed_and_an_unknown_cipher_is_refused(proxy: RecordingProxy) -> None:
    shown = await _say(proxy, "TLS EGRESS CIPHERS PRINT")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    names = [suite["name"] for suite in context.get_ciphers()]
    assert shown == "Ciphers:\n" + "".join(f"{name}\n" for name in names)
    one = "ECDHE-RSA-AES128-GCM-SHA256"
    shown = await _say(proxy, f"TLS EGRESS CIPHERS SET {one}", "TLS EGRESS CIPHERS PRINT")
    assert [name for name in shown.split() if not name.startswith("TLS_")] == ["Ciphers:", one]
    answer = await _say(proxy, "TLS EGRESS CIPHERS SET NONSENSE")
    assert "NONSENSE" in answer


async def test_files_that_are_not_what_they_should_be_are_refused(
    proxy: RecordingProxy, certificates: Certificates, tmp_path: Path
) -> None:
    chain, key = certificates.directory / "server.crt", certificates.directory / "server.key"
    certificates.issue("other")
    other = certificates.directory / "other.key"
    for line, complaint in (
        (f"TLS INGRESS KEY_FILE {tmp_path}/no", f"{tmp_path}/no can't be read: No such file"),
        (f"TLS INGRESS KEY_FILE {tmp_path}", f"{tmp_path} is not a file."),
        ("TLS INGRESS KEY_FILE /dev/zero", "/dev/zero is not a file."),
        (f"TLS INGRESS KEY_FILE {chain}", f"{chain} has no private key in PEM"),
        (f"TLS INGRESS CERT_CHAIN_FILE {key}", f"{key} has no certificates in PEM"),
        (f"TLS INGRESS SNI ADD a {chain} {other}", f"{other} is not the key of {chain}."),
        (f"AUTH EXTERNAL ADD c u {tmp_path}/no", f"{tmp_path}/no can't be read: No such file"),
    ):
        assert (await _say(proxy, line)).startswith(complaint), line
    assert proxy.configuration == Configuration()


async def test_limits_are_set_printed_and_removed(proxy: RecordingProxy) -> None:
    assert await _say(proxy, "LIMIT PRINT") == "No limits are set.\n"
    assert await _say(proxy, "LIMIT PRINT /") == "No limits hold for vhost /.\n"
    await _silently(
        proxy,
        "LIMIT CONN_RATE DEFAULT 100",
        "LIMIT CONN_RATE VHOST / 5",
        "LIMIT conn_rate_alarm DEFAULT 50",
        "LIMIT TOTAL_CONN VHOST / 7",
        "LIMIT CONNECTIONS DEFAULT 9",
        "LIMIT DATA_RATE DEFAULT 1000",
        "LIMIT DATA_RATE_ALARM VHOST / 500",
    )
    assert await _say(proxy, "LIMIT PRINT") == (
        "CONN_RATE DEFAULT: 100 connections a second\n"
        "CONN_RATE VHOST /: 5 connections a second\n"
        "CONN_RATE_ALARM DEFAULT: 50 connections a second, beyond which it is logged\n"
        "CONNECTIONS DEFAULT: 9 connections at a time\n"
        "CONNECTIONS VHOST /: 7 connections at a time\n"
        "DATA_RATE DEFAULT: 1000 bytes a second from each client\n"
        "DATA_RATE_ALARM VHOST /: 500 bytes a second from each client, beyond which it is logged\n"
    )
    assert await _say(proxy, "LIMIT PRINT /") == (
        "CONN_RATE: 5 connections a second\n"
        "CONN_RATE_ALARM: 50 connections a second, beyond which it is logged\n"
        "CONNECTIONS: 7 connections at a time\n"
        "DATA_RATE: 1000 bytes a second from each client\n"
        "DATA_RATE_ALARM: 500 bytes a second from each client, beyond which it is logged\n"
    )
    assert json.loads(await _say(proxy, "--json LIMIT PRINT other")) == {
        "conn_rate": 100,
        "conn_rate_alarm": 50,
        "connections": 9,
        "data_rate": 1000,
    }
    await _silently(
        proxy,
        "LIMIT DISABLE CONN_RATE VHOST /",
        "LIMIT DISABLE CONN_RATE_ALARM DEFAULT",
        "LIMIT DISABLE TOTAL_CONN VHOST /",
        "LIMIT DISABLE CONNECTIONS DEFAULT",
        "LIMIT DISABLE DATA_RATE DEFAULT",
        "LIMIT DISABLE DATA_RATE_ALARM VHOST /",
        "LIMIT DISABLE DATA_RATE_ALARM VHOST /",
    )
    assert await _say(proxy, "LIMIT PRINT") == "CONN_RATE DEFAULT: 100 connections a second\n"


async def test_authentication_settings_are_printed_without_the_password(
    proxy: RecordingProxy, tmp_path: Path
) -> None:
    assert await _say(proxy, "AUTH PRINT") == "ALWAYS_ALLOW\n"
    secret = tmp_path / "password"
    secret.write_text("hunter2\n")
    await _silently(
        proxy,
        "AUTH SERVICE localhost 8080 /auth?tier=dev",
        f"AUTH EXTERNAL ADD alice@example.org guest {secret}",
    )
    shown = await _say(proxy, "AUTH PRINT")
    assert shown == (
        f"SERVICE localhost 8080 /auth?tier=dev\nEXTERNAL alice@example.org guest {secret}\n"
    )
    assert json.loads(await _say(proxy, "--json AUTH PRINT")) == {
        "service": {"host": "localhost", "port": 8080, "target": "/auth?tier=dev"},
        "external": {"alice@example.org": {"user": "guest", "password_file": str(secret)}},
    }
    assert "hunter2" not in await _say(proxy, "CONFIG PRINT")
    await _silently(proxy, "AUTH ALWAYS_ALLOW", "AUTH EXTERNAL DELETE alice@example.org")
    assert await _say(proxy, "AUTH PRINT") == "ALWAYS_ALLOW\n"


async def test_timeouts_are_set_printed_and_reset(proxy: RecordingProxy) -> None:
    usual = await _say(proxy, "TIMEOUT PRINT")
    assert "header = 10\n" in usual
    shown = await _say(proxy, "TIMEOUT SET HEADER 2.5", "TIMEOUT PRINT")
    assert shown == usual.replace("header = 10\n", "header = 2.5\n")
    assert json.loads(await _say(proxy, "--json TIMEOUT PRINT"))["header"] == 2.5
    assert await _say(proxy, "TIMEOUT RESET header", "TIMEOUT PRINT") == usual
    answer = await _say(proxy, "TIMEOUT SET lunch 5")
    assert re.search("'lunch'.*ingress_tls, header", answer)


# --- VHOST, SESSION, CONN ----------------------------------------------------------------------


async def test_vhost_commands_pause_unpause_and_disconnect(proxy: RecordingProxy) -> None:
    await _silently(
        proxy,
        "VHOST PAUSE v",
        "VHOST PAUSE u",
        "VHOST UNPAUSE u",
        "VHOST BACKEND_DISCONNECT v",
        "VHOST FORCE_DISCONNECT v",
    )
    assert await _say(proxy, "VHOST PRINT") == "u = UNPAUSED\nv = PAUSED\n"
    assert await _say(proxy, "--json VHOST PRINT") == (
        '{"u": {"paused": false}, "v": {"paused": true}}\n'
    )
    assert proxy.acts == [("v", "backend_disconnect"), ("v", "force_disconnect")]


async def test_conn_lists_the_sessions(proxy: RecordingProxy) -> None:
    assert await _say(proxy, "CONN") == ""
    proxy.known_sessions = [
        {"id": 1, "vhost": "/", "disconnected": False, "paused": True, "inBytes": 12},
        {"id": 2, "vhost": "a b\nid=3 \x1b[2J\u202e", "disconnected": False},
    ]
    assert await _say(proxy, "CONN") == (
        "id=1 vhost=/ disconnected=N paused=Y inBytes=12\n"
        "id=2 vhost=a\\x20b\\x0aid=3\\x20\\x1b[2J\\x202e disconnected=N\n"
    )
    assert json.loads(await _say(proxy, "--json CONN")) == proxy.known_sessions
    await _silently(
        proxy,
        "SESSION 1 PAUSE",
        "SESSION 1 UNPAUSE",
        "session 1 disconnect_graceful",
        "SESSION 2 FORCE_DISCONNECT",
    )
    assert proxy.acts == [
        (1, "pause"),
        (1, "unpause"),
        (1, "disconnect_graceful"),
        (2, "force_disconnect"),
    ]
    assert await _say(proxy, "SESSION 3 PAUSE") == "Session 3 not found\n"


# --- STAT, METRICS, LOG, MAPHOSTNAME, CONFIG, EXIT, HELP ---------------------------------------


@pytest.mark.parametrize("what", ["", "all", "overall", "process", "bufferpool", "vhost=/"])
async def test_stat_listen_streams_statistics_as_text_or_json(
    proxy: RecordingProxy, what: str
) -> None:
    for line, is_json in (
        (f"STAT LISTEN json {what}", True),
        (f"STAT LISTEN Human {what}", False),
        (f"--json STAT LISTEN human {what}", True),
    ):
        words = parse_line(line.encode())
        lines = execute(proxy, words.words, words.json)
        for _ in range(2):
            shown = await anext(lines)
            assert shown.endswith("\n")
            assert shown.startswith("{") == is_json
        assert proxy.listening == 1
        await lines.aclose()
        assert proxy.listening == 0


async def test_statistics_of_nothing_are_refused(proxy: RecordingProxy) -> None:
    for what in ("everything", "vhost=", "colour=red"):
        answer = await _say(proxy, f"STAT LISTEN json {what}")
        assert re.search(f"'{what}'.*overall.*vhost=V", answer)


async def test_statsd_targets_are_set_printed_and_removed(proxy: RecordingProxy) -> None:
    assert await _say(proxy, "STAT PRINT") == "STOP SEND\nDISABLE PER-SOURCE\n"
    await _silently(proxy, "STAT SEND 127.0.0.1 8125", "stat enable per-source")
    assert await _say(proxy, "STAT PRINT") == "SEND 127.0.0.1 8125\nENABLE PER-SOURCE\n"
    assert json.loads(await _say(proxy, "--json STAT PRINT")) == {
        "host": "127.0.0.1",
        "port": 8125,
        "places": [{"host": "127.0.0.1", "port": 8125}],
        "per-source": True,
    }
    await _silently(proxy, "STAT SEND ::1 8125", "STAT SEND 127.0.0.1 8125")
    assert (await _say(proxy, "STAT PRINT")).startswith("SEND 127.0.0.1 8125\nSEND ::1 8125\nEN")
    answer = await _say(proxy, "STAT SEND no%host.invalid 8125")
    assert answer.startswith("'no%host.invalid'")
    await _silently(proxy, "STAT STOP SEND", "STAT DISABLE per-source")
    assert await _say(proxy, "STAT PRINT") == "STOP SEND\nDISABLE PER-SOURCE\n"


async def test_the_metrics_listener_is_started_printed_and_stopped(proxy: RecordingProxy) -> None:
    assert await _say(proxy, "METRICS PRINT") == "STOP\n"
    shown = await _say(proxy, "METRICS START 9100", "METRICS PRINT")
    assert shown == "START 9100 ADDRESS 127.0.0.1\n"
    await _silently(proxy, "METRICS START 9101 ADDRESS ::")
    assert await _say(proxy, "--json METRICS PRINT") == '{"address": "::", "port": 9101}\n'
    await _silently(proxy, "METRICS STOP")
    assert await _say(proxy, "--json METRICS PRINT") == "null\n"


async def test_log_and_maphostname_change_the_configuration(proxy: RecordingProxy) -> None:
    await _silently(proxy, "LOG CONSOLE 5", "LOG FILE 0", "MAPHOSTNAME DNS")
    now = proxy.configuration
    assert (now.console_level, now.file_level, now.hostnames) == (5, 0, True)
    await _silently(proxy, "MAPHOSTNAME NONE")
    assert not proxy.configuration.hostnames


async def test_the_configuration_is_saved_compared_and_reloaded(proxy: RecordingProxy) -> None:
    assert proxy.config_file is not None
    assert (await _say(proxy, "CONFIG RELOAD")).endswith("doesn't exist: CONFIG SAVE writes it.\n")
    await _silently(proxy, *_TWO, "MAP BACKEND / rmq1", "CONFIG SAVE", "CONFIG DIFF")
    saved = proxy.configuration
    shown = await _say(proxy, "MAP BACKEND / down1", "CONFIG DIFF")
    assert shown == '- maps."/" = { backend = "rmq1" }\n+ maps."/" = { backend = "down1" }\n'
    assert json.loads(await _say(proxy, "--json CONFIG DIFF")) == [
        {"key": 'maps."/"', "file": {"backend": "rmq1"}, "running": {"backend": "down1"}}
    ]
    await _silently(proxy, "CONFIG RELOAD")
    assert proxy.configuration == saved
    assert proxy.config_file.read_text().endswith(await _say(proxy, "CONFIG PRINT"))
    shown_json = json.loads(await _say(proxy, "--json CONFIG PRINT"))
    assert shown_json["maps"] == {"/": {"backend": "rmq1"}}


async def test_a_file_that_is_wrong_changes_nothing(proxy: RecordingProxy) -> None:
    assert proxy.config_file is not None
    await _silently(proxy, *_TWO)
    before = proxy.configuration
    proxy.config_file.write_text('[farms.f]\nbackends = ["nobody"]\n')
    proxy.config_file.chmod(0o600)
    for line in ("CONFIG RELOAD", "CONFIG DIFF"):
        with pytest.raises(ConfigError, match="Backend 'nobody'"):
            async for _ in execute(proxy, tuple(line.split()), False):
                pass
    assert proxy.configuration is before


async def test_without_a_file_there_is_nothing_to_save(proxy: RecordingProxy) -> None:
    proxy.config_file = None
    for word in ("SAVE", "DIFF", "RELOAD"):
        answer = await _say(proxy, f"CONFIG {word}")
        assert "configuration file" in answer


async def test_addresses_are_looked_up_for_a_loaded_configuration() -> None:
    now = Configuration()
    for name, host, dns in (
        ("a", "127.0.0.1", False),
        ("b", "localhost", False),
        ("c", "localhost", True),
        ("d", "no%host.invalid", False),
    ):
        backend = Backend(name=name, datacenter="d", host=host, port=1, dns=dns)
        now = AddBackend(backend).apply(now)
    looked_up = (await with_addresses(now)).backends
    assert looked_up["a"].address == "127.0.0.1"
    assert looked_up["b"].address in ("127.0.0.1", "::1")
    assert looked_up["c"].address == looked_up["d"].address == ""


async def test_exit_stops_the_proxy_and_can_set_the_drain_timeout(proxy: RecordingProxy) -> None:
    await _silently(proxy, "exit")
    assert proxy.left
    assert proxy.configuration == Configuration()
    await _silently(proxy, "EXIT WITHIN 2.5")
    assert proxy.configuration.timeouts == {"drain": 2.5}


async def test_the_restart_command_restarts_the_proxy(proxy: RecordingProxy) -> None:
    await _silently(proxy, "RESTART")
    assert proxy.restarted


async def test_an_unknown_command_is_answered_with_help(proxy: RecordingProxy) -> None:
    shown = await _say(proxy, "HELP")
    assert shown == help_text() == await _say(proxy, "FROBNICATE now") == await _say(proxy, "")
    verbs = [line.split()[0] for line in shown.splitlines()]
    assert verbs == sorted(verbs)
    assert json.loads(await _say(proxy, "--json HELP"))[0]["usage"].startswith("AUDIT")
    assert json.loads(await _say(proxy, "--json FROBNICATE"))["error"] == "proxy"
    complaint, *possible = (await _say(proxy, "MAP FROBNICATE")).splitlines()
    assert re.search("'FROBNICATE'.*'MAP'", complaint)
    assert possible == [line for line in shown.splitlines() if line.startswith("MAP ")]


async def test_a_wrong_name_is_reported_while_others_keep_changing_the_configuration(
    proxy: RecordingProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command waits for other clients' changes, but not for ever if a script keeps making
    them."""
    monkeypatch.setattr(limits, "PROXY_CONTROL_TIMEOUT", 0.1)

    async def go_on_changing() -> None:
        while True:
            await _silently(proxy, *_TWO[:1], "BACKEND DELETE rmq1")
            await asyncio.sleep(0.001)

    others = asyncio.ensure_future(go_on_changing())
    async with asyncio.timeout(TIMEOUT):
        assert "'typo'" in await _say(proxy, "FARM ADD f round-robin typo")
    others.cancel()
