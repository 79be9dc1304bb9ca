"""Each place where a client's or a group's name becomes a path follows Windows' rules there.

On Linux these tests apply the same rules.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq._common import file_names
from ciphermq.cli.main import run
from ciphermq.cli.messages import kept_files
from ciphermq.client.payloads.assembly import FileAssembly
from ciphermq.client.payloads.headers import PayloadManifest
from ciphermq.errors import IdentityError, IdentityNotFound, UnknownReceiver, UsageError
from ciphermq.identity import bundle, lookup
from ciphermq.identity.group_files import GROUP_SUFFIX
from ciphermq.testing import TemporaryBroker
from support.machine.windows_rules import apply_rules


@pytest.fixture(autouse=True)
def windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    apply_rules(monkeypatch)


@pytest.fixture
def home() -> Path:
    assert run(["init", "--no-passphrase"]) == 0
    assert run(["identity", "add", "bob", "--no-passphrase"]) == 0
    return Path("ciphermq")


def test_no_identity_is_made_under_a_name_with_another_meaning(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = set(Path().rglob("*"))
    for words in ("add aux", "add nul.x", "add bob.", "add Bob", "add eve Eve", "request con"):
        capsys.readouterr()
        assert run(["identity", *words.split(), "--no-passphrase"]) == 2
        assert "Windows" in capsys.readouterr().err
    assert run(["identity", "request", "BOB", "--home", str(home), "--no-passphrase"]) == 2
    assert set(Path().rglob("*")) == before


@pytest.mark.parametrize("name", ["Bob", "bob.", "../admin", "..\\admin"])
def test_a_name_does_not_find_the_keys_of_another_identity(home: Path, name: str) -> None:
    reason = "no identity" if "admin" in name else "Windows"
    with pytest.raises(IdentityNotFound, match=reason) as raised:
        lookup.find(name, home)
    assert "identity add" not in str(raised.value)


def test_the_ca_certifies_such_a_name_for_another_machine(home: Path) -> None:
    assert run(["identity", "request", "aux", "--to", "far", "--no-passphrase"]) == 0
    assert run(["ca", "sign", "%61ux.request", "--name", "aux"]) == 0
    Path("%61ux.signed").unlink()
    assert run(["identity", "renew", "aux"]) == 0
    assert run(["identity", "import", "%61ux.signed", "--to", "far"]) == 0


@pytest.mark.parametrize("groups", [["aux"], ["orders", "Orders"]])
def test_an_export_with_such_groups_is_refused(home: Path, groups: list[str]) -> None:
    parts = bundle.collect(home / "identities" / "bob")
    parts |= {f"groups/{name}{GROUP_SUFFIX}": b"record" for name in groups}
    with pytest.raises(IdentityError, match="Windows"):
        bundle.checked(bundle.Bundle("identity", "bob", parts))


def test_a_group_cannot_take_a_device_or_the_files_of_another_group() -> None:
    with TemporaryBroker() as broker:
        alice = broker.connect_sync("alice")
        alice.groups.create("alice/orders", ["alice"])
        for name in ("alice/aux", "alice/Orders"):
            with pytest.raises(UsageError, match="Windows"):
                alice.groups.create(name, ["alice"])
            with pytest.raises(UnknownReceiver):
                alice.groups.show(name)
        assert alice.groups.names() == ["alice/orders"]


def test_each_sender_of_one_message_id_keeps_its_file() -> None:
    senders = ["alice", "bob", "bob.", "Bob", "aux", ".."]
    paths = kept_files.store({("id", name): name.encode() for name in senders}, Path("kept"))
    assert [path.read_text() for path in paths.values()] == senders
    assert not [path for path in paths.values() if path.name.endswith(".")]


def test_each_sender_of_a_large_payload_has_a_file_of_its_own() -> None:
    manifest = PayloadManifest(id=1, chunks=2, chunk_size=10, size=20, sha256="")
    files = [FileAssembly(Path(), sender, manifest) for sender in ("aux.eu", "bob", "Bob")]
    for each in files:
        each.close()
    assert len({each.path.name.lower() for each in files}) == len(files)
    assert not any(file_names.objection(each.path.name) for each in files)


@pytest.mark.needs("amqp")
@pytest.mark.parametrize("name", ["aux", "alice/nul", "../x", "Bob"])
def test_a_folder_of_key_records_has_none_for_such_a_name(name: str) -> None:
    from ciphermq.amqp.records import FolderRecords

    Path("bob.pem").touch()
    with pytest.raises(UnknownReceiver, match="Windows"):
        FolderRecords(Path()).record(name)


@pytest.mark.needs("v1")
def test_the_ready_made_programs_get_no_certificate_under_such_a_name() -> None:
    from ciphermq.v1 import certificates

    with pytest.raises(UsageError, match="Windows"):
        certificates.make(Path("certs"), ["aux"], hosts=["localhost"], now_ms=0)
    assert not list(Path().iterdir())
