"""The guide's recipe for Vault transit, against a real Vault on loopback."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

import ciphermq
from ciphermq.cli.main import run
from ciphermq.client.environment import load_identity
from ciphermq.errors import KeyServiceFailed
from ciphermq.testing.processes import CommandProcess, free_port
from support.user import pages
from support.waiting import TIMEOUT
from system.helpers.tools import tool

pytestmark = pytest.mark.extended

UNWRAP = "vault write -field=plaintext transit/decrypt/queue ciphertext=@{} | base64 -d"
CONFIG = """
storage "inmem" {{}}
disable_mlock = true
disable_clustering = true
listener "tcp" {{
  address = "127.0.0.1:{}"
  tls_disable = true
}}
"""


class Vault:
    """An unsealed server, and the environment of its administrator."""

    def __init__(self, process: subprocess.Popen[bytes], api: httpx.Client) -> None:
        self.process, self.api = process, api
        deadline = time.monotonic() + TIMEOUT
        while True:
            with suppress(httpx.TransportError):
                api.get("/v1/sys/init")
                break
            assert process.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.1)
        made = api.put("/v1/sys/init", json={"secret_shares": 1, "secret_threshold": 1}).json()
        api.put("/v1/sys/unseal", json={"key": made["keys"][0]}).raise_for_status()
        self.root = api.headers["X-Vault-Token"] = made["root_token"]

    def token(self, policy: str) -> str:
        made = self.api.post("/v1/auth/token/create", json={"policies": [policy]})
        return str(made.json()["auth"]["client_token"])


@pytest.fixture
def vault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Vault]:
    program, port = Path(tool("vault")), free_port()
    for name in [each for each in os.environ if each.startswith("VAULT_")]:
        monkeypatch.delenv(name)
    path = [str(program.parent), str(Path(sys.executable).parent), os.environ["PATH"]]
    for name, value in {
        "PATH": os.pathsep.join(path),
        "HOME": str(tmp_path),
        "VAULT_ADDR": f"http://127.0.0.1:{port}",
        "VAULT_MAX_RETRIES": "0",
        "NO_PROXY": "127.0.0.1",
        "DBUS_SESSION_BUS_ADDRESS": os.devnull,  # or each run leaves a D-Bus daemon behind
    }.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "vault.hcl").write_text(CONFIG.format(port))
    with (
        (tmp_path / "vault.log").open("wb") as log,
        subprocess.Popen(
            [program, "server", "-config", tmp_path / "vault.hcl"], stdout=log, stderr=log
        ) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=TIMEOUT) as api,
    ):
        try:
            yield Vault(process, api)
        finally:
            process.kill()


def recipe() -> str:
    return "\n".join(pages.commands("security/secrets", "Vault transit"))


async def test_the_recipe_works_and_each_failure_of_vault_is_named(
    vault: Vault,
    tmp_path: Path,
    free_port: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("VAULT_TOKEN", vault.root)
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", recipe()],
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert not (tmp_path / "ciphermq/server/at-rest.key").exists()
    assert (tmp_path / "ciphermq/identities/shop/key.pass").exists()

    monkeypatch.setenv("VAULT_TOKEN", vault.token("queue"))
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", UNWRAP.format(tmp_path / "identity.wrapped"))
    address = f"127.0.0.1:{free_port}"
    settings = {"CIPHERMQ_SERVER__ADDRESS": address, "CIPHERMQ_STORAGE__RESERVE_MB": "0"}
    broker = CommandProcess("broker", ["server"], log=tmp_path / "log", environment=settings)
    try:
        broker.wait_for("ciphermq ready on", TIMEOUT)
        async with ciphermq.connect(f"cmq://{address}", identity="shop") as shop:
            await shop.register_key()

            with monkeypatch.context() as patch:
                patch.setenv("VAULT_TOKEN", vault.token("default"))
                with pytest.raises(KeyServiceFailed, match="refuses"):
                    load_identity("shop", None)
            vault.api.put("/v1/sys/seal").raise_for_status()
            with pytest.raises(KeyServiceFailed, match="sealed"):
                load_identity("shop", None)
            vault.process.kill()
            vault.process.wait()
            for command in (["config", "check"], ["ca", "crl"]):
                assert run(command) == 4
                assert "can't be reached" in capsys.readouterr().err

            await shop.sender("shop").send(b"without Vault")
            async with shop.receiver(limit=1, timeout=TIMEOUT) as messages:
                assert [each.payload async for each in messages] == [b"without Vault"]
    finally:
        broker.kill()
