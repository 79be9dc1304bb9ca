"""Each file that people write or copy, as their editors save it: with a BOM, with CRLF, with blank
lines around it."""

from __future__ import annotations

import base64
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from ciphermq.crypto.keystore import files
from ciphermq.crypto.keystore.pkcs11 import pin
from ciphermq.crypto.pki.authority import load_request
from ciphermq.errors import ConfigError, PinError
from ciphermq.identity import enrol
from ciphermq.identity.files import IdentitySettings
from ciphermq.protocol.suites import Suite
from ciphermq.server.catalog.at_rest import AtRestKey

Save = Callable[[str], Path]

_AS_SAVED: dict[str, Callable[[str], bytes]] = {
    "as it is": str.encode,
    "with a BOM": lambda text: text.encode("utf-8-sig"),
    "by PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "with blank lines": lambda text: f"\n\r\n{text}\n\n".encode(),
}


@pytest.fixture(params=_AS_SAVED)
def save(request: pytest.FixtureRequest, tmp_path: Path) -> Save:
    def write(text: str) -> Path:
        path = tmp_path / "saved"
        path.write_bytes(_AS_SAVED[request.param](text))
        path.chmod(0o600)
        return path

    return write


def test_a_pin_is_read_however_it_was_saved(save: Save) -> None:
    assert pin.read_file(save("1234 \n")) == pin.Pin("1234")


def test_a_pin_from_a_secret_store_loses_its_newline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOME_PIN", "1234\n")
    assert pin.read("env:SOME_PIN", Path()) == pin.Pin("1234")
    with pytest.raises(PinError):
        pin.Pin(" \n")


def test_an_at_rest_key_is_read_however_it_was_saved(save: Save) -> None:
    key = AtRestKey(bytes(range(32)))
    assert AtRestKey.load(save(bytes(range(32)).hex() + "\n")).matches(key.check_value())


@pytest.mark.needs("v1")
def test_a_key_of_1x_is_read_however_it_was_saved(save: Save) -> None:
    from ciphermq.v1.keys import V1Key

    key = os.urandom(32)
    text = base64.b64encode(key).decode()
    assert V1Key.load(save(text)).public_key == V1Key(key).public_key


def test_a_sealing_key_is_read_however_it_was_saved(save: Save) -> None:
    key = os.urandom(32)
    text = files.encode_key(Suite.X25519, key).decode()
    assert files.FileOpener.load(save(text)).private_bytes() == key


def test_an_identitys_settings_are_read_however_they_were_saved(save: Save) -> None:
    text = 'name = "alice"\nurl = "cmq://localhost"\n'
    assert IdentitySettings.parse(save(text).read_bytes(), "it").name == "alice"


@pytest.mark.needs("proxy")
def test_a_proxys_configuration_is_read_however_it_was_saved(save: Save) -> None:
    from ciphermq.proxy import config as proxy

    assert proxy.load(save("[[listeners]]\nport = 5672\n")).listeners[0].port == 5672


@pytest.mark.needs("proxy")
def test_a_password_of_rabbitmq_is_read_however_it_was_saved(save: Save) -> None:
    from ciphermq.proxy.migration import arguments

    found = arguments.login("http://admin@localhost:15672", None, save("two words \n"), "")
    assert found.password == "two words "


def test_a_certificate_request_is_read_however_it_was_saved(save: Save, tmp_path: Path) -> None:
    text = enrol.request(tmp_path / "alice", name="alice").decode()
    assert load_request(save(text).read_bytes()).is_signature_valid


@pytest.mark.needs("proxy")
def test_a_file_that_is_not_utf8_is_named_with_its_line(tmp_path: Path) -> None:
    from ciphermq.proxy import config as proxy

    path = tmp_path / "saved"
    path.write_bytes("# one\n# grün\n".encode("latin-1"))
    path.chmod(0o600)
    with pytest.raises(ConfigError, match=r"saved: line 2\b.*UTF-8"):
        proxy.load(path)
