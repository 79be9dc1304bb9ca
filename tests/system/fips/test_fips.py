"""FIPS 140 mode: refused where no OpenSSL is in it, and the whole path where it is.

`make test-fips` runs the second half, on an OpenSSL with a FIPS provider.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from ciphermq.crypto import fips
from ciphermq.crypto.keystore import keys, passphrase
from ciphermq.errors import AlgorithmNotApproved, ReceiverFault
from ciphermq.identity.sealing_keys import SealingKeys
from ciphermq.protocol.suites import Suite
from ciphermq.testing.processes import free_port
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

IN_FIPS_MODE = fips.active()
with_fips = pytest.mark.skipif(not IN_FIPS_MODE, reason="`make test-fips` runs it")
without_fips = pytest.mark.skipif(IN_FIPS_MODE, reason="OpenSSL is in FIPS mode")
STORED = Path(__file__).parents[1] / "promises" / "stored-4deef4c.tar.xz"

SCRYPT_BOX = bytes.fromhex(
    "434d515001040801b9923491cb01b0e24d389e9d87d3f1fa5e6f2a321f5d834b1872d14c0022a24b"
    "63b157943213a797a4469e9d543201c7c45f68e2b68e"
)
PBKDF2_BOX = bytes.fromhex(
    "434d5150020a0000d65d29f13cf48d5d499d16c469700a613fa5e97e2e0cf8c29307658f696b5d4c"
    "e02aa78fb66b95ca213a79fe93a298d1e8234fc8ae3f"
)
"""What `passphrase.seal(b"right", b"the secret", b"label", CHEAP)` gave in either mode."""


def run(module: str, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", module, *words],
        capture_output=True,
        text=True,
        env={**os.environ, **environment},
        timeout=TIMEOUT,
    )


@without_fips
@pytest.mark.parametrize(
    ("module", "words"),
    [
        ("ciphermq", ["init", "--no-passphrase"]),
        pytest.param("ciphermq.proxy.main", ["--control"], marks=pytest.mark.needs("proxy")),
    ],
)
def test_fips_mode_is_refused_without_a_fips_openssl(
    module: str, words: list[str], tmp_path: Path
) -> None:
    ended = run(module, *words, str(tmp_path / "new"), CIPHERMQ_FIPS="1")
    assert ended.returncode not in (0, None)
    said = ended.stdout + ended.stderr  # the proxy prints to the same stream as amqpprox
    assert all(term in said for term in ("CIPHERMQ_FIPS", "OpenSSL", "cryptography"))
    assert not (tmp_path / "new").exists()


@without_fips
def test_an_invalid_value_of_the_fips_variable_is_refused(tmp_path: Path) -> None:
    home = str(tmp_path / "new")
    ended = run("ciphermq", "init", "--no-passphrase", home, CIPHERMQ_FIPS="yes")
    assert ended.returncode != 0
    assert all(value in ended.stderr for value in ("CIPHERMQ_FIPS", "'yes'", "1 or 0"))


def test_a_box_from_fips_mode_opens_in_both_modes() -> None:
    assert passphrase.open_box(b"right", PBKDF2_BOX, b"label", "the box") == b"the secret"


@with_fips
def test_a_box_that_scrypt_made_is_refused_by_name() -> None:
    with pytest.raises(AlgorithmNotApproved, match="scrypt"):
        passphrase.open_box(b"right", SCRYPT_BOX, b"label", "the box")


@with_fips
@pytest.mark.parametrize("suite", [Suite.MLKEM768_X25519, Suite.X25519])
def test_other_suites_are_refused_by_name(suite: Suite) -> None:
    for use in (
        lambda: keys.generate(suite),
        lambda: keys.load_private(suite, bytes(suite.private_key_size)),
        lambda: keys.wrap(suite, bytes(suite.public_key_size), bytes(32), b""),
    ):
        with pytest.raises(AlgorithmNotApproved, match=suite.name):
            use()


@with_fips
@pytest.mark.needs("v1")
def test_the_cryptography_of_1_x_is_refused_by_name(tmp_path: Path) -> None:
    ended = run("ciphermq", "keys", "make", "--out", str(tmp_path / "old"))
    assert ended.returncode != 0
    assert all(value in ended.stderr for value in ("1.x", "FIPS 140"))


@with_fips
def test_a_new_deployment_delivers_a_message_in_fips_mode(tmp_path: Path) -> None:
    home = tmp_path / "home"
    secrets = {"CIPHERMQ_PASSPHRASE": "long enough", "CIPHERMQ_IDENTITY_PASSPHRASE": "its own"}
    words = ["--home", str(home)]
    port = str(free_port())
    made = run("ciphermq", "init", str(home), "--port", port, **secrets)
    assert made.returncode == 0, made.stderr
    made = run("ciphermq", "identity", "add", "alice", "bob", *words, **secrets)
    assert made.returncode == 0, made.stderr
    shown = run("ciphermq", "identity", "show", "bob", *words, "--json")
    assert json.loads(shown.stdout)["suite"] == "P256"
    text = tmp_path / "text"
    text.write_text("hello\n")
    own = {"CIPHERMQ_PASSPHRASE": "its own", "CIPHERMQ_HOME": str(home)}
    broker = subprocess.Popen(
        [sys.executable, "-m", "ciphermq", "server", "--config", str(home / "server/config.toml")],
        env={**os.environ, "CIPHERMQ_HTTP__ADDRESS": ""},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    try:
        assert broker.stdout is not None
        assert b"ready" in broker.stdout.readline()
        renewed = run("ciphermq", "keys", "renew", "--identity", "bob", **own)
        assert renewed.returncode == 0, renewed.stderr
        sent = run("ciphermq", "send", "bob", str(text), "--identity", "alice", **own)
        assert sent.returncode == 0, sent.stderr
        got = run("ciphermq", "receive", "--identity", "bob", "--count", "1", **own)
        assert got.stdout == "hello\n"
    finally:
        broker.terminate()
        broker.wait(TIMEOUT)


@with_fips
def test_an_identity_with_an_excluded_key_gets_another(tmp_path: Path) -> None:
    with tarfile.open(STORED) as archive:
        archive.extractall(tmp_path, filter="data")
    sealing = SealingKeys(tmp_path / "home/identities/bob/sealing", None)
    former = sealing.current
    with pytest.raises(AlgorithmNotApproved, match="MLKEM768_X25519"):
        _ = former.public_key
    assert sealing.rotate(Suite.P256).public_key
    # What was sealed to the former one stops the receiver, and stays in the queue.
    with pytest.raises(ReceiverFault):
        sealing.keyring.find(former.key_id).unwrap(b"", b"")
