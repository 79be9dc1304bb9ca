"""`ciphermq keys schedule`. It needs no broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq._common.clock import now_ms
from ciphermq.cli.main import run
from ciphermq.identity.files import RotationSettings
from cli.live import copied_deployment
from cli.stored import run_json
from support.queues.deployment import Deployment

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def deployment(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Deployment:
    made = copied_deployment(tmp_path_factory, tmp_path, "alice", "bob")
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    monkeypatch.setenv("CIPHERMQ_IDENTITY", "alice")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return made


def test_schedule_keeps_the_values_that_are_not_given(
    deployment: Deployment, capsys: Capture
) -> None:
    assert run(["keys", "schedule", "--every", "1d", "--offline", "2w"]) == 0
    assert run(["keys", "schedule", "--all", "--retention", "40"]) == 0
    capsys.readouterr()
    deployment.load("alice")
    _, shown = run_json(capsys, "keys", "show")
    names = ("every_days", "offline_days", "retention_days", "max_retention_days")
    assert [shown[name] for name in names] == [1, 14, 40, 120]
    assert "keys_since" in shown
    assert deployment.load("bob").scheduled_keys is not None
    assert deployment.load("admin").scheduled_keys is None


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_schedule_keeps_the_files_comments(deployment: Deployment, end: str) -> None:
    path = deployment.identity("alice") / "identity.toml"
    head = '# Ask Kim.\nname = "alice"  # the shop\nurl = ""\ncustody = "files"\n'
    head += 'suite = "X25519"\nserver_name = "a # b"\n'
    section = "\n[rotation]  # by policy\nevery_days = {}  # daily\n# The end.\n"
    path.write_text(head + section.format(1), newline=end)
    assert run(["keys", "schedule", "--every", "2"]) == 0
    added = "offline_days = 14\nretention_days = 30\n"
    assert path.read_text() == head + section.format(2) + added
    assert run(["keys", "schedule", "--off"]) == 0
    assert path.read_text() == f"{head}# by policy\n# daily\n# The end.\n"


@pytest.mark.parametrize(
    "text", ["rotation = {every_days = 1}", "rotation.every_days = 1", '["rotation"]\nevery_days=1']
)
def test_other_forms_of_toml_get_the_right_values(deployment: Deployment, text: str) -> None:
    with (deployment.identity("alice") / "identity.toml").open("a") as file:
        file.write(text)
    assert run(["keys", "schedule", "--offline", "3"]) == 0
    assert deployment.load("alice").settings.rotation == RotationSettings(1, 3)


@pytest.mark.parametrize(
    "words", ["--retention 21", "--every 36h", "--max-retention 5", "--off --all", "--offline 0"]
)
def test_a_mistake_changes_nothing(deployment: Deployment, words: str) -> None:
    assert run(["keys", "schedule", *words.split()]) == 2
    assert deployment.load("alice").settings.rotation is None


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("[rotation]\nnumbering = true", "above all sections"),
        ("every_days = 7", "below a line [rotation]"),
        ("[rotaton]", " rotation,"),
    ],
)
def test_a_misplaced_setting_is_told_its_place(
    deployment: Deployment, capsys: Capture, text: str, advice: str
) -> None:
    with (deployment.identity("alice") / "identity.toml").open("a") as file:
        file.write(text)
    assert run(["keys", "show"]) == 2
    assert advice in capsys.readouterr().err


def test_off_leaves_the_keys_as_released_clients_read_them(deployment: Deployment) -> None:
    assert run(["keys", "schedule"]) == 0
    scheduled = deployment.load("alice")
    scheduled.key_record(now_ms())
    for _ in range(2):
        assert run(["keys", "schedule", "--off"]) == 0
    alice = deployment.load("alice")
    assert alice.scheduled_keys is None
    assert scheduled.current_key.key_id in alice.keyring
    assert alice.keys.lost() == []
    assert not (alice.path / "sealing" / "seeds.json").exists()


def test_keys_that_were_moved_for_a_mount_need_its_state_directory(
    deployment: Deployment, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount, state = tmp_path / "mount", tmp_path / "state"
    assert run(["keys", "schedule"]) == 0
    words = ["identity", "mount", "alice", str(mount), "--state", str(state)]
    state.touch()
    assert run(words) != 0
    assert not mount.exists()
    state.unlink()
    assert run(words) == 0
    assert run(words) == 2
    assert "moved already" in capsys.readouterr().err
    for command in ("show", "renew"):
        assert run(["keys", command, "--identity", str(mount)]) == 2
        assert "CIPHERMQ_STATE_HOME" in capsys.readouterr().err
    signed = str(tmp_path / "alice.signed")
    assert run(["identity", "renew", "alice", "--out", signed]) == 0
    assert run(["identity", "import", signed, "--to", str(mount)]) == 0
    capsys.readouterr()
    assert run_json(capsys, "identity", "show", str(mount))[1]["status"] == "no sealing keys"
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(state))
    assert len(run_json(capsys, "identity", "show", str(mount))[1]["sealing_keys"]) == 1


@pytest.mark.parametrize("value", ["5", '"30 days"'])
def test_the_command_repairs_an_invalid_schedule(
    deployment: Deployment, capsys: Capture, value: str
) -> None:
    path = deployment.identity("alice") / "identity.toml"
    path.write_text(f"{path.read_text()}[rotation]\nevery_days = 2\nretention_days = {value}\n")
    assert run(["keys", "schedule", "--offline", "9"]) != 0
    assert "retention_days" in capsys.readouterr().err
    assert run(["keys", "schedule", "--retention", "20"]) == 0
    rotation = deployment.load("alice").settings.rotation
    assert rotation is not None
    assert (rotation.every_days, rotation.offline_days, rotation.retention_days) == (2, 14, 20)
