"""How the CA finds a client's certificates among all that it has issued."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from msgspec import structs

from ciphermq.crypto.pki.authority import Authority
from ciphermq.errors import AuthorityError
from support.security import odd_certificates as odd
from support.security.odd_certificates import DAY_MS, NOW_MS

pytestmark = pytest.mark.extended


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority.create(tmp_path / "ca", passphrase=None, now_ms=NOW_MS)


def issue(authority: Authority, name: str, *, at_ms: int = NOW_MS) -> x509.Certificate:
    return authority.issue_client(name, odd.key().public_key(), now_ms=at_ms)


def files(authority: Authority) -> list[Path]:
    return sorted((authority.path / "issued").glob("*.crt"))


def check_knows(authority: Authority, *made: x509.Certificate) -> None:
    """Both `authority` and another process know these certificates of c0, c1 …, and no name is
    free."""
    for one in (authority, Authority.open(authority.path, None)):
        for number, certificate in enumerate(made):
            assert [item.certificate for item in one.issued_to(f"c{number}")] == [certificate]
            with pytest.raises(AuthorityError, match="another key"):
                issue(one, f"c{number}")
        assert one.issued_to("nobody") == []


def test_a_new_certificate_takes_no_look_at_those_of_others(authority: Authority) -> None:
    for number in range(3):
        issue(authority, f"c{number}")
    for path in files(authority):
        path.write_bytes(b"nonsense")
    for one in (authority, Authority.open(authority.path, None)):
        issue(one, f"new{id(one)}")
        with pytest.raises(AuthorityError, match="000002-"):
            issue(one, "c1")


def lose(index: Path) -> None:
    index.unlink()


def keep_half(index: Path) -> None:
    text = index.read_bytes()
    index.write_bytes(text[: len(text) // 2])


def damage(index: Path) -> None:
    index.write_bytes(b"\0" * 100 + index.read_bytes()[100:])


@pytest.mark.parametrize("harm", [lose, keep_half, damage])
def test_the_index_is_only_a_cache(authority: Authority, harm: Callable[[Path], None]) -> None:
    made = [issue(authority, f"c{number}") for number in range(3)]
    index = authority.path / "issued.index"
    harm(index)
    check_knows(authority, *made)
    # The next certificate mends it.
    made.append(issue(Authority.open(authority.path, None), "c3"))
    check_knows(authority, *made)
    for path in files(authority):
        path.write_bytes(b"nonsense")
    issue(Authority.open(authority.path, None), "c4")


def test_certificates_that_an_older_release_issued_without_the_index_are_found(
    authority: Authority, tmp_path: Path
) -> None:
    """An older release writes no index."""
    first = issue(authority, "c0")
    shutil.copytree(authority.path, tmp_path / "older")
    older = Authority.open(tmp_path / "older", None)
    second = issue(older, "c1")
    shutil.copy(files(older)[-1], authority.path / "issued")
    check_knows(authority, first, second)
    assert [path.name[:6] for path in files(authority)] == ["000001", "000002"]
    issue(authority, "c2")
    assert files(authority)[-1].name.startswith("000003-")


def test_two_processes_issue_alternately(authority: Authority) -> None:
    other = Authority.open(authority.path, None)
    made = [issue((authority, other)[number % 2], f"c{number}") for number in range(6)]
    check_knows(authority, *made)
    check_knows(other, *made)
    assert [item.certificate for item in authority.issued()] == made


def test_a_restored_backup_forgets_what_came_after_it(authority: Authority) -> None:
    first, _ = issue(authority, "c0"), issue(authority, "c1")
    newest = files(authority)[1]
    newest.unlink()
    # The backup's time. Two changes within one tick of the kernel's clock would have the same.
    os.utime(newest.parent, (0, 0))
    check_knows(authority, first)
    issue(authority, "c1")


def test_crls_of_a_chosen_life_are_not_renewed_for_each_certificate(authority: Authority) -> None:
    authority.choose(structs.replace(authority.policy, list_days=10))
    authority.issue_crl(now_ms=NOW_MS)
    for hour in range(23):
        issue(authority, f"c{hour}", at_ms=NOW_MS + hour * DAY_MS // 24)
    assert authority.revocation_list().number == 2
    issue(authority, "late", at_ms=NOW_MS + DAY_MS + 1)
    newest = authority.revocation_list()
    assert (newest.number, newest.next_update_ms) == (3, NOW_MS + 11 * DAY_MS)
