"""`ciphermq groups`, and what other commands do with groups."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciphermq.cli.identities.groups import complete_groups
from ciphermq.cli.main import run
from cli.live import copied_deployment
from cli.stored import run_json
from support.queues.background import background_broker
from support.queues.deployment import Deployment

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]
GROUP = "alice/jobs"


@pytest.fixture
def deployment(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Deployment]:
    """With a running broker; bob has registered his key."""
    made = copied_deployment(tmp_path_factory, tmp_path, "alice", "bob", "carol")
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    monkeypatch.setenv("CIPHERMQ_IDENTITY", "alice")
    with background_broker(made) as broker:
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        assert run(["keys", "renew", "--identity", "bob"]) == 0
        yield made


@pytest.mark.long
def test_a_group_is_created_used_changed_and_deleted(
    deployment: Deployment, capsys: Capture, tmp_path: Path
) -> None:
    status, made = run_json(capsys, "groups", "create", GROUP, "bob", "--days", "7")
    assert (status, made["members"], made["without_key"]) == (0, ["alice", "bob"], [])
    status, shown = run_json(capsys, "groups", "show", GROUP, "--identity", "carol")
    assert (status, shown["version"]) == (0, made["version"])
    (tmp_path / "in").write_text("one\ntwo\n")
    assert run(["send", GROUP, str(tmp_path / "in"), "--identity", "carol"]) == 0
    capsys.readouterr()
    words = ["receive", GROUP, "--raw", "--count", "2", "--identity", "bob"]
    assert run(words) == 0
    assert capsys.readouterr().out == "one\ntwo\n"
    status, (row,) = run_json(capsys, "queues", "list", GROUP, "--identity", "bob")
    assert (status, row["owner"], row["inbox"]) == (0, "alice", True)

    assert run(["groups", "renew"]) == 0
    assert GROUP in capsys.readouterr().out
    status, changed = run_json(capsys, "groups", "remove", GROUP, "bob")
    assert (status, changed["members"]) == (0, ["alice"])
    assert changed["version"] > made["version"]
    assert run_json(capsys, "groups")[1] == [changed]
    status, error = run_json(capsys, "receive", GROUP, "--identity", "bob", "--wait", "60")
    assert (status, error["error"]) == (3, "access-refused")
    status, deleted = run_json(capsys, "groups", "delete", GROUP, "--yes")
    assert (status, deleted) == (0, {"group": GROUP, "messages": 0})
    assert run_json(capsys, "groups") == (0, [])


def test_invalid_group_commands_fail_with_their_error_codes(
    deployment: Deployment, capsys: Capture
) -> None:
    for words, error in (
        (("create", "jobs"), "usage"),
        (("create", "bob/jobs"), "usage"),
        (("create", GROUP, "carol"), "unknown-receiver"),
        (("add", GROUP, "bob"), "unknown-receiver"),
        (("show", GROUP), "unknown-receiver"),
        (("renew", GROUP), "unknown-receiver"),
    ):
        status, found = run_json(capsys, "groups", *words)
        assert status != 0
        assert found["error"] == error, words


def test_keys_that_groups_need_are_not_pruned(deployment: Deployment, capsys: Capture) -> None:
    assert run(["groups", "create", GROUP, "bob"]) == 0
    for _ in range(2):
        assert run(["keys", "renew", "--new-key"]) == 0
    status, pruned = run_json(capsys, "keys", "prune", "--older-than", "0")
    assert (status, pruned["deleted"]) == (0, [])
    assert run(["groups", "renew"]) == 0


def test_groups_go_along_when_an_identity_is_copied(
    deployment: Deployment, capsys: Capture, tmp_path: Path
) -> None:
    assert run(["groups", "create", GROUP]) == 0
    copy = tmp_path / "copy"
    file = str(tmp_path / "alice.pem")
    assert run(["identity", "export", "alice", file, "--no-passphrase"]) == 0
    assert run(["identity", "import", file, "--to", str(copy)]) == 0
    capsys.readouterr()
    status, (found,) = run_json(capsys, "groups", "--identity", str(copy))
    assert (status, found["group"]) == (0, GROUP)


def test_completion_offers_an_identitys_groups(deployment: Deployment) -> None:
    assert run(["groups", "create", GROUP]) == 0

    def complete(text: str, identity: str = "alice") -> list[str]:
        params = {"identity": identity, "home": str(deployment.home)}
        return complete_groups(SimpleNamespace(params=params), text)  # type: ignore[arg-type]

    assert complete("al") == [GROUP]
    assert complete("bo") == complete("", "nobody") == []


def test_a_mounted_owner_lists_the_groups_in_its_state(deployment, capsys, tmp_path, monkeypatch):
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
    _, made = run_json(capsys, "groups", "create", GROUP, "bob")
    assert run_json(capsys, "groups", "list") == (0, [made])


def test_the_owner_is_shown_the_record_that_its_connection_makes(deployment, capsys):
    run_json(capsys, "groups", "create", GROUP, "bob")
    deployment.revoke("bob")
    shutil.copy(deployment.ca_dir / "crl.pem", deployment.identity("alice"))
    assert run_json(capsys, "groups", "show", GROUP)[1]["without_key"] == ["bob"]


def test_a_second_copy_lists_the_current_groups_and_takes_them_over(deployment, capsys, tmp_path):
    run_json(capsys, "groups", "create", GROUP, "bob")
    as_copy = ("--identity", str(shutil.copytree(deployment.identity("alice"), tmp_path / "copy")))
    _, changed = run_json(capsys, "groups", "remove", GROUP, "bob")
    _, later = run_json(capsys, "groups", "create", "alice/later")
    assert run_json(capsys, "groups", "list", *as_copy) == (0, [changed, later])
    _, renewed = run_json(capsys, "groups", "renew", *as_copy)
    assert [each["group"] for each in renewed] == [GROUP, "alice/later"]
    run_json(capsys, "groups", "delete", GROUP, "--yes")
    assert run_json(capsys, "groups", "list", *as_copy) == (0, renewed[1:])


def test_groups_are_listed_without_a_broker(deployment, capsys):
    _, made = run_json(capsys, "groups", "create", GROUP, "bob")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert run(["groups", "list", "--url", f"cmq://127.0.0.1:{unused.getsockname()[1]}"]) == 0
    printed = capsys.readouterr()
    assert made["group"] in printed.out
    assert "may be outdated" in printed.err
