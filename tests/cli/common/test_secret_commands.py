"""Where the commands of a key service are taken from, and where they are not."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.client.environment import load_identity
from ciphermq.errors import CatalogError, ConfigError, KeyServiceFailed, PassphraseError
from ciphermq.identity import bundle, files
from ciphermq.server.catalog.configured import configured_catalog
from ciphermq.server.settings import load_server_settings
from ciphermq.testing.processes import CommandProcess
from support.queues.clients import deployment, template
from support.queues.deployment import Deployment

pytestmark = pytest.mark.extended

__all__ = ["deployment", "template"]

Capture = pytest.CaptureFixture[str]


def with_command(deployment: Deployment, command: str) -> Path:
    """Replace the at-rest key's file with `command`."""
    text = deployment.config.read_text()
    old = 'at_rest_key_path = "at-rest.key"'
    assert old in text
    deployment.config.write_text(text.replace(old, f"at_rest_key_command = '{command}'"))
    return deployment.config


def test_only_an_encrypted_identity_runs_the_command(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    carol = deployment.add("carol", passphrase="open sesame")
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", "echo open sesame")
    assert load_identity(carol, None).name == "carol"
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", "echo another")
    with pytest.raises(PassphraseError):
        load_identity(carol, None)
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", "false")
    with pytest.raises(KeyServiceFailed):
        load_identity(carol, None)
    assert load_identity(carol, "open sesame").name == "carol"
    assert load_identity(deployment.identity("alice"), None).name == "alice"


@pytest.mark.parametrize(
    "lines",
    [
        'passphrase_command = "touch {}"',
        '[token]\nmodule = "m"\nlabel = "l"\npin = "command:touch {}"',
    ],
)
def test_an_imported_identity_can_name_no_command(
    deployment: Deployment, tmp_path: Path, lines: str
) -> None:
    parts = bundle.collect(deployment.identity("alice"))
    parts[files.SETTINGS] += lines.format(tmp_path / "ran").encode()
    (tmp_path / "file").write_bytes(bundle.pack("identity", "alice", parts))
    assert run(["identity", "import", str(tmp_path / "file"), "--to", str(tmp_path / "new")]) == 2
    assert {path.name for path in tmp_path.iterdir()} == {"deployment", "file"}


async def test_the_at_rest_key_from_a_command_opens_the_catalog_of_its_file(
    deployment: Deployment,
) -> None:
    async def start() -> None:
        catalog = configured_catalog(load_server_settings(deployment.config))
        await catalog.start()
        await catalog.stop()

    await start()
    key = deployment.server_dir / "at-rest.key"
    with_command(deployment, f"cat {key}")
    await start()
    for wrong in ("0" * 64, "no-key-but-a-secret"):
        key.write_text(wrong)
        with pytest.raises(CatalogError) as caught:
            await start()
        assert wrong not in str(caught.value)


def test_a_broker_without_its_key_service_asks_for_a_restart_and_logs_no_secret(
    deployment: Deployment, tmp_path: Path
) -> None:
    config = with_command(deployment, "echo s3cret; echo s3cret: connection refused >&2; false")
    words = ["server", "--config", str(config)]
    broker = CommandProcess("broker", words, log=tmp_path / "output.log", environment={})
    assert broker.wait() == 4
    assert "at_rest_key_command" in broker.output
    assert not [path for path in tmp_path.rglob("*.log") if "s3cret" in path.read_text()]


def test_a_command_of_the_wrong_type_is_not_shown(deployment: Deployment) -> None:
    config = with_command(deployment, "x")
    config.write_text(config.read_text().replace("'x'", '["fetch", "s3cret"]'))
    with pytest.raises(ConfigError, match="at_rest_key_command") as caught:
        load_server_settings(config)
    assert "s3cret" not in str(caught.value)


def test_a_file_and_a_command_are_refused_together(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_STORAGE__AT_REST_KEY_COMMAND", "true")
    with pytest.raises(ConfigError, match=r"at_rest_key_path and storage\.at_rest_key_command"):
        load_server_settings(deployment.config)


@pytest.mark.parametrize("mode", [0o664, 0o646, None])
def test_a_configuration_that_others_can_change_names_no_command(
    deployment: Deployment, mode: int | None
) -> None:
    if mode is None and os.geteuid() != 0:
        pytest.skip("only root can give a file away")
    plain = deployment.config.read_text()
    config = with_command(deployment, "true")
    if mode is None:
        os.chown(config, 7443, -1)
    else:
        config.chmod(mode)
    with pytest.raises(ConfigError, match="at_rest_key_command"):
        load_server_settings(config, secrets=False)
    config.write_text(plain)
    load_server_settings(config)


def test_showing_and_restoring_neither_run_nor_show_a_command(
    deployment: Deployment, tmp_path: Path, capsys: Capture
) -> None:
    config = with_command(deployment, f"TOKEN=s3cret touch {tmp_path / 'ran'}")
    assert run(["config", "show", "--config", str(config)]) == 0
    assert run(["backup", str(config), str(tmp_path / "backup")]) == 0
    assert run(["restore", str(tmp_path / "backup"), str(tmp_path / "restored")]) == 0
    said = capsys.readouterr()
    assert "will run storage.at_rest_key_command" in said.err
    assert "s3cret" not in said.out + said.err
    assert not (tmp_path / "ran").exists()
