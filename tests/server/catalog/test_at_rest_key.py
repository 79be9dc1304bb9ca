"""The at-rest key and its file."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from ciphermq.errors import CatalogError
from ciphermq.server.catalog import (
    AtRestKey,
)
from support.sql.catalog_kit import (
    AES_KEY,
)


@pytest.fixture
def key(tmp_path: Path) -> AtRestKey:
    return AtRestKey.create(tmp_path / "at-rest.key")


def test_the_key_file_is_private(key: AtRestKey, tmp_path: Path) -> None:
    assert stat.S_IMODE((tmp_path / "at-rest.key").stat().st_mode) == 0o600
    assert "key" not in vars(key)


def test_a_reloaded_key_opens_what_was_sealed(key: AtRestKey, tmp_path: Path) -> None:
    loaded = AtRestKey.load(tmp_path / "at-rest.key")
    sealed = key.seal("a", 1, b"record")
    assert loaded.open("a", 1, sealed) == b"record"
    assert key.seal("a", 1, b"record") != sealed


@pytest.mark.parametrize(("client", "version"), [("b", 1), ("a", 2), ("", 1)])
def test_what_is_sealed_is_bound_to_its_row(key: AtRestKey, client: str, version: int) -> None:
    sealed = key.seal("a", 1, b"record")
    with pytest.raises(CatalogError):
        key.open(client, version, sealed)


def test_every_flipped_byte_is_noticed(key: AtRestKey) -> None:
    sealed = key.seal("a", 1, b"record")
    for index in range(len(sealed)):
        changed = bytearray(sealed)
        changed[index] ^= 1
        with pytest.raises(CatalogError):
            key.open("a", 1, bytes(changed))
    for length in range(len(sealed)):
        with pytest.raises(CatalogError):
            key.open("a", 1, sealed[:length])


def test_an_existing_key_file_is_not_overwritten(key: AtRestKey, tmp_path: Path) -> None:
    del key
    with pytest.raises(CatalogError, match="already"):
        AtRestKey.create(tmp_path / "at-rest.key")


def test_a_key_file_that_others_can_read_is_refused(key: AtRestKey, tmp_path: Path) -> None:
    del key
    (tmp_path / "at-rest.key").chmod(0o644)
    with pytest.raises(CatalogError, match="chmod 600"):
        AtRestKey.load(tmp_path / "at-rest.key")


def test_a_missing_key_file_names_its_setting(tmp_path: Path) -> None:
    with pytest.raises(CatalogError, match=r"storage\.at_rest_key_path"):
        AtRestKey.load(tmp_path / "nothing")


@pytest.mark.parametrize("content", [b"", b"00" * 31, b"00" * 33, b"zz" * 32, b"\0" * 32])
def test_a_malformed_key_file_is_refused(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "at-rest.key"
    path.touch(0o600)
    path.write_bytes(content)
    with pytest.raises(CatalogError, match="64"):
        AtRestKey.load(path)


def test_an_unwritable_key_path_is_named(tmp_path: Path) -> None:
    with pytest.raises(CatalogError, match="missing/key"):
        AtRestKey.create(tmp_path / "missing" / "key")


def test_a_derived_key_is_reproducible_and_not_the_aes_key() -> None:
    derived = AtRestKey.derive(AES_KEY)
    assert derived.open("a", 1, AtRestKey.derive(AES_KEY).seal("a", 1, b"record")) == b"record"
    assert not derived.matches(AtRestKey(AES_KEY).check_value())
    assert AES_KEY.hex() not in repr(vars(derived))
