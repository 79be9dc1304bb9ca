"""A broker that refuses a text client logs the settings that would accept it."""

from __future__ import annotations

import re
import socket
import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from support.waiting import TIMEOUT, until
from v1.helpers.v1_certificates import make_certificates
from v1.helpers.v1_server import threaded_server, write_config

pytestmark = pytest.mark.extended


def is_served(certs: Path, port: int, version: ssl.TLSVersion) -> bool:
    context = ssl.create_default_context(cafile=certs / "ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.check_hostname = False
    context.maximum_version = version
    context.load_cert_chain(certs / "clients/alice/client.crt", certs / "clients/alice/client.key")
    with (
        socket.create_connection(("127.0.0.1", port), TIMEOUT) as plain,
        suppress(ssl.SSLError, ConnectionError),
        context.wrap_socket(plain) as secure,
    ):
        secure.sendall(b"declare_queue orders\n")
        return secure.recv(100) == b"Queue declared\n"
    return False


@pytest.mark.parametrize(
    ("enabled", "version"), [("false", "TLSv1_3"), ("false", "TLSv1_2"), ("true", "TLSv1_2")]
)
def test_the_logged_settings_admit_a_refused_client(
    enabled: str, version: str, tmp_path: Path, free_port: int, caplog: pytest.LogCaptureFixture
) -> None:
    certs = tmp_path / "certs"
    make_certificates(certs, "alice")
    config = write_config(tmp_path, free_port, f"[one_x]\nenabled = {enabled}\ntls_1_2 = false")

    def refusals() -> list[str]:
        return [line for line in caplog.text.splitlines() if "set [one_x]" in line]

    with threaded_server(config):
        assert not is_served(certs, free_port, ssl.TLSVersion[version])
        until(lambda: bool(refusals()), "the log names no setting")

    advised = re.findall(r"(\w+) = (\w+)", refusals()[0])
    settings = {f"CIPHERMQ_ONE_X__{key.upper()}": value for key, value in advised}
    with threaded_server(config, **settings):
        assert is_served(certs, free_port, ssl.TLSVersion[version])
