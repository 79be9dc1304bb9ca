"""A CRL from the broker doesn't hide a newer CRL that has just been put on disk."""

from __future__ import annotations

import errno
from contextlib import suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq import Identity
from ciphermq._common.clock import now_ms
from ciphermq.errors import RevocationListStale
from ciphermq.identity import enrol
from ciphermq.identity.files import CRL
from support.machine.mounts import project, secret_of
from support.queues.deployment import make_deployment

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("is_mounted", [False, True], ids=["directory", "mount"])
def test_a_newer_crl_on_disk_is_used_after_the_brokers_crl_has_come_first(
    is_mounted, tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    deployment = make_deployment(tmp_path / "deployment")
    path, mount = deployment.add("carol"), tmp_path / "mount"
    project(mount, secret_of(path))
    running = Identity.load(mount if is_mounted else path)
    assert running.verifier.crl_number == 1
    brokers = deployment.authority.issue_crl(now_ms=now_ms())
    newest = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[77])
    enrol.install_crl(path, newest)
    project(mount, secret_of(path))
    with suppress(RevocationListStale):
        running.install_crl(brokers.der)
    running.refresh()
    (in_use,) = running.verifier.revocation_lists
    assert (in_use.number, in_use.serials) == (newest.number, {77})


def test_a_crl_that_was_copied_by_hand_just_before_cant_be_rolled_back(tmp_path):
    deployment = make_deployment(tmp_path)
    path = deployment.add("carol")
    running, oldest = Identity.load(path), (path / CRL).read_bytes()
    assert running.verifier.crl_number == 1
    brokers = deployment.authority.issue_crl(now_ms=now_ms())
    newest = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[77])
    (path / CRL).write_bytes(x509.load_der_x509_crl(newest.der).public_bytes(Encoding.PEM))
    running.install_crl(brokers.der)
    assert running.refresh()
    (path / CRL).write_bytes(oldest)
    with pytest.raises(RevocationListStale):
        Identity.load(path).check(now_ms())


def test_refresh_reports_no_change_each_time_that_a_crl_cant_be_stored(tmp_path, monkeypatch):
    def full_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    deployment = make_deployment(tmp_path)
    path = deployment.add("carol")
    running = Identity.load(path)
    monkeypatch.setattr("ciphermq.identity.identity.store_crl", full_disk)
    for _ in range(2):
        unstored = deployment.authority.issue_crl(now_ms=now_ms())
        with pytest.raises(OSError, match="No space"):
            running.install_crl(unstored.der)
        assert not running.refresh()
        assert running.verifier.crl_number == unstored.number
        enrol.install_crl(path, deployment.authority.issue_crl(now_ms=now_ms()))
        assert running.refresh()
