"""Text from PowerShell gives the same result as plain UTF-8, or a message that names the cause.

On Linux these tests apply the rules of Windows. `test_saved_files.py` has more kinds of file.
"""

from __future__ import annotations

import errno
import io
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq._common import textfile
from ciphermq._common.streams import make_streams_lenient
from ciphermq.cli.common.output import print_json
from ciphermq.cli.common.passphrases import read_passphrase_file
from ciphermq.cli.main import run
from ciphermq.cli.messages.input import Input
from ciphermq.testing import TemporaryBroker
from support.machine.windows_rules import apply_rules

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16"]


@pytest.fixture(autouse=True)
def windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONIOENCODING", raising=False)
    apply_rules(monkeypatch)


@pytest.fixture(scope="module")
def broker() -> Iterator[TemporaryBroker]:
    with TemporaryBroker() as made:
        yield made


def save_again(name: str, encoding: str) -> None:
    path = Path(name)
    path.write_bytes(path.read_text("utf-8").replace("\n", "\r\n").encode(encoding))


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_an_identity_is_requested_signed_and_moved(encoding: str) -> None:
    Path("phrase").write_bytes("grün und lang genug\r\n".encode(encoding))
    assert read_passphrase_file(Path("phrase")) == "grün und lang genug"
    steps = {
        "init --no-passphrase": ["ciphermq/server/config.toml", "ciphermq/ca/ca.crt"],
        "identity request bob --to bob --no-passphrase": ["bob.request", "bob/identity.toml"],
        "ca sign bob.request --name bob": ["bob.signed"],
        "identity import bob.signed --to bob": ["bob/cert.pem", "bob/ca.crt", "bob/crl.pem"],
        "identity export ./bob --no-passphrase": ["bob.identity"],
        "identity import bob.identity --to moved": [],
        "config check": [],
    }
    for line, written in steps.items():
        assert run(line.split()) == 0, line
        for name in written:
            save_again(name, encoding)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("ciphermq/server/config.toml", "config check"),
        ("ciphermq/ca/ca.crt", "ca status"),
        ("bob/identity.toml", "identity import bob.signed --to bob"),
        ("bob.request", "ca sign bob.request --name bob --replace"),
        ("bob.signed", "identity import bob.signed --to bob"),
    ],
)
def test_another_encoding_is_named(capsys: Capture, name: str, line: str, encoding: str) -> None:
    assert run(["init", "--no-passphrase"]) == 0
    assert run(["identity", "request", "bob", "--to", "bob", "--no-passphrase"]) == 0
    assert run(["ca", "sign", "bob.request", "--name", "bob"]) == 0
    save_again(name, encoding)
    assert run(line.split()) != 0
    assert "UTF-8" in capsys.readouterr().err


def test_utf16_lines_are_refused(broker: TemporaryBroker, capsys: Capture) -> None:
    Path("lines").write_bytes("one\r\ntwo\r\n".encode("utf-16"))
    broker.identity("bob")
    assert run(["send", "bob", "lines", "--identity", str(broker.identity("alice"))]) == 2
    said = capsys.readouterr().err
    assert "UTF-16" in said
    assert "confirmed" not in said


@pytest.mark.parametrize(
    ("encoding", "options", "cause"),
    [
        ("utf-8-sig", [], "byte order mark"),
        ("utf-16", ["--whole"], "UTF-16"),
        ("UTF16", ["--whole", "--outbox", "outbox"], "UTF-16"),
        ("utf-8", [], ""),
    ],
)
def test_a_payload_is_sent_unchanged_with_a_warning(
    broker: TemporaryBroker, capsys: Capture, encoding: str, options: list[str], cause: str
) -> None:
    Path("text").write_bytes(payload := "zwölf\r\n".encode(encoding))
    with broker.connect_sync(encoding) as receiver:
        assert run(["send", encoding, "text", "-i", str(broker.identity("alice")), *options]) == 0
        said = capsys.readouterr().err
        assert cause in said
        assert said.count("warning") == bool(cause)
        assert [message.payload for message in receiver.receiver(limit=1)] == [payload]


@pytest.mark.long
def test_a_file_that_has_no_positions_is_still_sent_whole(
    broker: TemporaryBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_start(*_: object) -> bytes:  # as for some regular files of FUSE and of the kernel
        raise OSError(errno.ESPIPE, "Illegal seek")

    monkeypatch.setattr(Input, "read_start", read_start)
    Path("text").write_bytes(b"text")
    with broker.connect_sync("carol") as receiver:
        assert run(["send", "carol", "text", "--whole", "-i", str(broker.identity("alice"))]) == 0
        assert [message.payload for message in receiver.receiver(limit=1)] == [b"text"]


def test_a_passphrase_keeps_its_zero_bytes(capsys: Capture) -> None:
    Path("phrase").write_bytes("abc".encode("utf-16-le"))
    assert read_passphrase_file(Path("phrase")) == "a\0b\0c\0"
    assert "UTF-16" in capsys.readouterr().err


@pytest.mark.parametrize(("chosen", "shown"), [("", "é→😀"), ("cp1252", "é\\u2192\\U0001f600")])
def test_a_code_page_fails_no_output(
    monkeypatch: pytest.MonkeyPatch, chosen: str, shown: str
) -> None:
    pipe = io.TextIOWrapper(io.BytesIO(), encoding="cp1252")
    monkeypatch.setattr(sys, "stdout", pipe)
    monkeypatch.setenv("PYTHONIOENCODING", chosen)
    make_streams_lenient()
    print("é→😀")
    print_json("é→😀")
    text, as_json = pipe.buffer.getvalue().decode(chosen or "utf-8").splitlines()
    assert text == shown
    assert json.loads(as_json) == "é→😀"


BLOCK = "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\r\n"
MIXED_PEM = {
    "UTF-16 appended": BLOCK.encode() + BLOCK.encode("utf-16-le"),
    "UTF-8 appended": BLOCK.encode("utf-16") + BLOCK.encode(),
}


@pytest.mark.parametrize("case", MIXED_PEM)
@pytest.mark.parametrize("of_windows", [True, False])
def test_no_block_of_a_pem_file_in_two_encodings_is_skipped_silently(
    monkeypatch: pytest.MonkeyPatch, case: str, of_windows: bool
) -> None:
    apply_rules(monkeypatch, of_windows=of_windows)
    Path("crl.pem").write_bytes(MIXED_PEM[case])
    with pytest.raises(OSError, match="UTF-16"):
        textfile.read_pem(Path("crl.pem"))
