"""Makes `identity.json`: the files of an identity under a passphrase, and the secrets in them.

    PYTHONPATH=src:tests python -m vectors.make_identity

Each run draws new keys, so it is run only when a format changes.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from ciphermq._common.clock import now_ms
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.pki import keyfile
from ciphermq.identity import enrol, files
from ciphermq.identity.identity import Identity
from ciphermq.identity.trust import TrustFile
from ciphermq.protocol.suites import Suite
from support.queues.deployment import make_deployment

TARGET = Path(__file__).with_name("identity.json")
PASSPHRASE = "correct hörse"


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        deployment, now = make_deployment(Path(scratch), ["bob"]), now_ms()
        path = Path(scratch, "alice")
        enrol.create(
            path,
            name="alice",
            url="cmq://localhost:7443",
            authority=deployment.authority,
            now_ms=now,
            passphrase=PASSPHRASE,
            suite=Suite.P256,
        )
        alice, bob = Identity.load(path, PASSPHRASE), deployment.load("bob")
        alice.keys.rotate(Suite.X25519)
        alice.keys.rotate(Suite.MLKEM768_X25519)
        alice.keys.record(alice.signer, "alice", now, now + 10**9)
        record = bob.keys.record(bob.signer, "bob", now, now + 10**9)
        TrustFile(path / files.TRUST).accept(
            record, expected_client="bob", verifier=alice.verifier, now_ms=now
        )
        password = keyfile.read_password(path / files.WRAPPED, PASSPHRASE, files.PURPOSE)
        key = keyfile.read_key(path / files.KEY, password)
        vectors = {
            "about": "An identity of CipherMQ; docs/internals/identity-files.md explains it.",
            "now_ms": now,
            "files": {
                file.relative_to(path).as_posix(): file.read_text()
                for file in sorted(path.rglob("*"))
                if file.is_file() and not file.name.endswith((".lock", ".gitignore"))
            },
            "passphrase": PASSPHRASE,
            "password": password.decode(),
            "certificate_key": f"{key.private_numbers().private_value:064x}",
            "sealing_keys": {
                file.stem: FileOpener.load(file, password).private_bytes().hex()
                for file in sorted((path / files.SEALING).glob("*.key"))
            },
            "record_of_bob": record.hex(),
        }
    TARGET.write_text(json.dumps(vectors, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
