"""Identities with a rotation schedule, and what a thief finds in their files."""

from __future__ import annotations

from pathlib import Path

from msgspec import structs

from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.identity import files
from ciphermq.identity.files import IdentitySettings, RotationSettings
from ciphermq.identity.sealing_keys import SEEDS
from ciphermq.identity.seed_file import read_seeds


def schedule(path: Path, **days: int) -> Path:
    """Give the identity in `path` a schedule, as an editor would."""
    structs.replace(IdentitySettings.read(path), rotation=RotationSettings(**days)).write(path)
    return path


def stolen_keys(path: Path, last_day: int) -> list[Opener]:
    """The keys of all key files beneath `path`, and all that its seeds give until `last_day`."""
    found: list[Opener] = [FileOpener.load(file) for file in path.glob(f"{files.SEALING}/*.key")]
    assert [file.name for file in path.rglob(f"*{SEEDS}*")] == [SEEDS]
    for held in read_seeds(path / files.SEALING, None).held:
        seed = held.seed
        while seed.day <= last_day:
            found.append(seed.opener())
            seed = seed.advanced_to(seed.day + 1)
    return found
