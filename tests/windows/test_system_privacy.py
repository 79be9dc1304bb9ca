"""Private files get an ACL that names the user, and a file that others can read is refused.

Wine turns a file's ACL into a POSIX mode. So the finer cases are checked on ACLs in memory.
"""

from __future__ import annotations

import ctypes
import stat
import subprocess
import sys
from contextlib import closing
from ctypes.wintypes import BOOL, LPVOID
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciphermq._common import disk, system
from ciphermq._common.hints import shell_words
from ciphermq._common.system.windows import acls, api
from ciphermq.database.sqlite.store import SqliteStore
from ciphermq.errors import IdentityError, StoreError
from ciphermq.identity import lookup

READ, WRITE = stat.S_IROTH, stat.S_IWOTH
ANOTHER_USER = "S-1-5-21-1-2-3-1001"


def acl_of(text: str) -> LPVOID:
    """Return the ACL of a security descriptor that is written in SDDL."""
    descriptor, acl, unused = LPVOID(), LPVOID(), ctypes.byref(BOOL())
    api.check(api.ConvertStringToSecurityDescriptor(text, 1, ctypes.byref(descriptor), None))
    api.check(api.GetSecurityDescriptorDacl(descriptor, unused, ctypes.byref(acl), unused))
    return acl


def access_of_others(path: Path) -> int:
    return system.mode_of(path, path.stat()) & (stat.S_IRWXG | stat.S_IRWXO)


def share(path: Path) -> None:
    acl = acl_of(f"D:(A;;FA;;;{acls.own_sid()})(A;;FR;;;WD)")
    assert api.SetNamedSecurityInfo(str(path), 1, 4, None, None, acl, None) == 0


@pytest.mark.parametrize(
    ("entry", "access"),
    [
        ("(A;;FA;;;SY)(A;;FA;;;BA)(A;;FA;;;S-1-3-4)", 0),
        ("(A;;FR;;;WD)", READ),
        ("(A;ID;0x1200a9;;;BU)", READ),
        ("(A;ID;0x1301bf;;;AU)", READ | WRITE),
        (f"(A;;GR;;;{ANOTHER_USER})", READ),
        (f"(A;;GA;;;{ANOTHER_USER})", READ | WRITE),
        (f"(A;;WD;;;{ANOTHER_USER})", WRITE),  # that user can change the ACL
        (f"(A;;0x100020;;;{ANOTHER_USER})", 0),  # that user can only pass through
        ("(A;OICIIO;FA;;;WD)", 0),  # only for what a directory contains
        ("(D;;FA;;;WD)", 0),
    ],
)
def test_what_an_acl_grants_to_others(entry: str, access: int) -> None:
    acl = acl_of(f"D:{entry}(A;;FA;;;{acls.own_sid()})")
    assert acls.granted_to_others(acl.value) == access


def test_an_entry_of_an_unknown_kind_counts_as_a_grant() -> None:
    acl = acl_of("D:(A;;FR;;;WD)")
    ctypes.c_ubyte.from_address(acl.value + 8).value = 5  # ACCESS_ALLOWED_OBJECT_ACE_TYPE
    assert acls.granted_to_others(acl.value) == READ | WRITE


def test_a_file_without_an_acl_is_open_to_everybody() -> None:
    assert acls.granted_to_others(None) == READ | WRITE


def test_a_private_acl_names_the_user_and_inherits_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    convert, texts = api.ConvertStringToSecurityDescriptor, []

    def record(text: str, *rest: object) -> int:
        texts.append(text)
        return convert(text, *rest)

    monkeypatch.setattr(api, "ConvertStringToSecurityDescriptor", record)
    acls._private.cache_clear()
    assert acls.attributes_for(disk.PUBLIC, is_directory=False) is None
    acls.attributes_for(0o700, is_directory=True)
    assert acls.own_sid().startswith("S-1-5-")
    assert texts == [f"D:P(A;OICI;FA;;;{acls.own_sid()})(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)"]


def test_files_in_a_shared_directory_are_private(tmp_path: Path) -> None:
    share(tmp_path)
    disk.write_file(tmp_path / "key", b"secret")
    disk.make_private_directory(tmp_path / "keys")
    assert access_of_others(tmp_path) == READ
    assert [access_of_others(each) for each in tmp_path.iterdir()] == [0, 0]


def test_the_log_of_a_private_database_is_private(tmp_path: Path) -> None:
    def store() -> closing[SqliteStore]:
        return closing(SqliteStore(tmp_path / "db", name="inbox", schema=(), failure=StoreError))

    with store() as first:
        first.connection.execute("CREATE TABLE secrets (text)")
        share(log := tmp_path / "db-wal")  # Wine would not let it inherit the directory's ACL
        with store():
            assert access_of_others(log) == 0


def test_a_shared_key_is_refused_until_it_is_made_private(tmp_path: Path) -> None:
    disk.write_file(path := tmp_path / "key", b"secret")
    share(path)
    with pytest.raises(IdentityError, match=r"can be read by other users.* icacls "):
        disk.read_private(path, limit=100)
    system.make_private(path, disk.PRIVATE)
    assert disk.read_private(path, limit=100) == b"secret"


@pytest.mark.parametrize("name", ["key.pem", "sealing/keys.json"])
def test_one_suggestion_repairs_all_of_a_copied_identity(tmp_path: Path, name: str) -> None:
    def suggestion() -> str:
        with pytest.raises(IdentityError) as raised:
            disk.read_private(path, limit=100)
        return str(raised.value).partition("Protect it with: ")[2]

    identity = tmp_path / "my billing"
    (identity / "sealing").mkdir(parents=True)
    disk.write_file(path := identity / name, b"secret")
    share(path)
    (identity / ".gitignore").write_bytes(b"*\n")
    assert f"'{identity}'" not in suggestion()  # the directory may have the user's other files
    disk.keep_out_of_git(identity)
    assert suggestion().split("; ") == [
        f"icacls '{identity}' /reset",
        f"icacls '{identity}' /inheritance:r /grant:r '*{acls.own_sid()}:(OI)(CI)F'",
        rf"icacls '{identity}\*' /reset /T /L",
    ]


def test_a_directory_that_explorer_has_marked_counts_as_writable(tmp_path: Path) -> None:
    marked = SimpleNamespace(st_mode=stat.S_IFDIR | 0o555)  # Wine doesn't keep that attribute
    assert system.mode_of(tmp_path, marked) & stat.S_IWUSR


def test_a_users_identities_are_in_the_profile_and_earlier_ones_are_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    monkeypatch.setenv("LOCALAPPDATA", str(tmp_path / "local"))
    assert lookup.user_directory() == tmp_path / ".config" / "ciphermq" / "identities"
    (stored := tmp_path / "local" / "ciphermq" / "identities" / "bob").mkdir(parents=True)
    (stored / "identity.toml").touch()
    assert lookup.find("bob", tmp_path / "deployment") == stored
    monkeypatch.delenv("USERPROFILE")
    assert lookup.user_directory().is_relative_to(acls.own_profile() / ".config")


def test_state_is_in_the_profile_and_earlier_state_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    monkeypatch.setenv("LOCALAPPDATA", str(tmp_path / "local"))
    current, former = tmp_path / ".local" / "state", tmp_path / "local" / "ciphermq" / "state"
    assert system.state_homes() == [current, former]


def test_a_roaming_profile_gets_new_keys_only_from_the_stores_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def report_roaming(flags: Any) -> bool:  # Wine has only local profiles
        flags._obj.value = 2
        return True

    monkeypatch.setattr(api, "GetProfileType", report_roaming)
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    monkeypatch.setenv("LOCALAPPDATA", str(local := tmp_path / "local"))
    assert system.config_homes() == [local, tmp_path / ".config"]
    assert system.state_homes()[0].is_relative_to(local)
    monkeypatch.setattr(sys, "base_prefix", r"C:\Program Files\WindowsApps\Python.3.12")
    assert system.config_homes() == [tmp_path / ".config", local]


def test_powershell_reads_each_suggested_word_as_it_was_given() -> None:
    words = [
        *(r"C:\Users\Ann O'Neil\my q", r"C:\plain\path", "$(echo no)", "a;b", "a,b", "@x", "#"),
        *("it\u2019s", "-a.b", "--name=a.b", "1kb", "0x10", "1e3", "007", "my\xa0`q` $x \u201c"),
    ]
    program = "import sys; print(ascii(sys.argv[1:]))"
    command = f"& {shell_words(sys.executable, '-I', '-S', '-c', program, *words)}"
    assert command.isprintable()
    printed = subprocess.check_output(
        ["pwsh", "-NoProfile", "-Command", command],
        stdin=subprocess.DEVNULL,
        creationflags=subprocess.CREATE_NO_WINDOW,
        text=True,
    )
    assert printed.strip() == ascii(words)
