"""Identities in ``CIPHERMQ_IDENTITY_SECRET``, on a platform whose machines start without files."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from ciphermq import deployment as real
from ciphermq.crypto.pki import renewing
from ciphermq.identity import variable_value
from ciphermq.identity.variable import SECRET_VARIABLE
from support.queues.deployment import Deployment, now_ms
from support.security.self_renewal import ago, enrolled_deployment, request_of


def aged_deployment(
    directory: Path, clients: Sequence[str], renewed_days_ago: Sequence[int] = (75, 50, 25, 1)
) -> Deployment:
    """Make clients whose own certificates expired 70 days ago, and which the CA has renewed since.

    No broker has the renewals yet.
    """
    made = enrolled_deployment(directory, clients, days_ago=100, founded_days_ago=101)
    for name in clients:
        for at_ms in map(ago, renewed_days_ago):
            assert renewing.decide(
                made.authority, request_of(made, name, at_ms), at_ms
            ).certificates
    real.renew_server(made.made, made.authority, now_ms=now_ms())
    return made


def value_of(deployment: Deployment, name: str) -> str:
    """Return what ``ciphermq identity export NAME --variable`` prints."""
    return variable_value.encode(deployment.identity(name))


class Platform:
    """Gives this process the environment of a newly started machine."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._patch = patch

    def start(self, value: str) -> Path:
        """Set the variable, and change to empty directories. Return the temporary directory."""
        disk = Path(tempfile.mkdtemp(dir=self._directory))
        for name in ("app", "tmp"):
            (disk / name).mkdir()
        self._patch.chdir(disk / "app")
        self._patch.setenv(SECRET_VARIABLE, value)
        self._patch.setenv("XDG_CONFIG_HOME", str(disk / "config"))
        self._patch.setenv("TMPDIR", str(disk / "tmp"))
        self._patch.setattr(tempfile, "tempdir", None)
        return disk / "tmp"


@pytest.fixture
def platform(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Platform:
    """See `Platform`."""
    return Platform(tmp_path, monkeypatch)
