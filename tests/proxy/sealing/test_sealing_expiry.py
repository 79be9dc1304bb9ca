"""A sealing proxy renews its own key record, and warns of whatever else is about to expire."""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from ciphermq import amqp
from ciphermq._common import clock, disk
from ciphermq.amqp.records import export_records
from ciphermq.cli.main import run
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import IdentityError, KeyRecordExpired, RevocationListStale
from ciphermq.identity import enrol, sealing_keys
from ciphermq.identity.identity import Identity
from ciphermq.proxy.model import ConsumeRule, PublishRule, SealingSettings
from ciphermq.proxy.sealing.service import SealingService
from ciphermq.testing.processes import free_port
from support.rabbit.proxy import Proxy
from support.rabbit.sealed_amqp import Company
from support.waiting import until

REFERENCE = Path(__file__).resolve().parents[3] / "docs/extensions/sealed-amqp.md"
EXPORT = "ciphermq keys export"
PUBLISH = PublishRule(
    name="orders", vhost="/", exchange="", routing_key="orders", receivers=("billing",)
)
CONSUME = ConsumeRule(vhost="/", queue="orders", rules=("orders",), senders=("shop",))


@pytest.fixture
def company(tmp_path):
    return Company(tmp_path)


@pytest.fixture
def go_to_day(monkeypatch):
    def go(day):
        ahead_ns = round(day * DAY_MS) * 10**6
        source = SimpleNamespace(**vars(time))
        source.time_ns = lambda: time.time_ns() + ahead_ns
        source.clock_gettime_ns = lambda which: time.clock_gettime_ns(which) + ahead_ns
        monkeypatch.setattr(clock, "source", source)

    return go


def proxy_of(company, name):
    rules = {"publish": (PUBLISH,)} if name == "shop" else {"consume": (CONSUME,)}
    identity = str(company.deployment.identity(name))
    return SealingService(SealingSettings(identity=identity, keys=str(company.keys), **rules))


def refresh(proxy):
    """Run the proxy's periodic work, and return what its metrics report as expiring."""
    asyncio.run(proxy.refresh())
    return {
        each.name if each.kind == "key_record" else each.kind
        for each in proxy.expiries()
        if each.is_near
    }


def renew_certificates(company):
    authority = company.deployment.authority
    authority.issue_crl(now_ms=clock.now_ms())
    for name in ("shop", "billing"):
        enrol.renew(company.deployment.identity(name), authority=authority, now_ms=clock.now_ms())
    shutil.copy(company.deployment.ca_dir / "crl.pem", company.keys)


def test_messages_flow_after_a_renewal_without_an_export(company, go_to_day, caplog):
    shop, billing = proxy_of(company, "shop"), proxy_of(company, "billing")
    assert refresh(shop) == refresh(billing) == set()
    assert not caplog.messages
    go_to_day(360)
    assert {"billing", "certificate"} <= refresh(shop)
    renew_certificates(company)
    assert refresh(billing) == refresh(shop) == set()
    go_to_day(367)
    sealer = amqp.AmqpSealer("orders", "shop", "billing", keys=shop.directory)
    assert company.opener().open(sealer.seal(b"2 chairs").body).body == b"2 chairs"


def test_a_record_that_nobody_renews_is_warned_of_once_a_day(company, go_to_day, caplog):
    shop = proxy_of(company, "shop")
    go_to_day(352)
    renew_certificates(company)
    for day, warnings in [(352, 1), (352.5, 1), (353.1, 2)]:
        go_to_day(day)
        assert refresh(shop) == {"billing"}
        assert len(caplog.messages) == warnings
    assert all(EXPORT in line and "'billing'" in line for line in caplog.messages)
    go_to_day(367)
    with pytest.raises(KeyRecordExpired, match=f"{EXPORT} FOLDER --identity billing`") as raised:
        company.sealer().seal(b"2 chairs")
    assert len(f"PRECONDITION_FAILED - nothing was sent: {raised.value}") <= 255
    export_records(company.deployment.load("billing"), company.keys)
    assert refresh(shop) == set()


def test_a_sealer_without_a_proxy_warns_too(company, go_to_day, caplog):
    go_to_day(360)
    renew_certificates(company)
    company.sealer().seal(b"2 chairs")
    assert EXPORT in caplog.text


def test_a_crl_is_warned_of_and_its_error_names_the_export(company, go_to_day, caplog):
    company.deployment.issue_short_list(clock.now_ms())
    shutil.copy(company.deployment.ca_dir / "crl.pem", company.keys)
    go_to_day(25)
    assert refresh(proxy_of(company, "billing")) == {"revocation_list"}
    assert EXPORT in caplog.text
    sealed = company.sealer().seal(b"2 chairs")
    go_to_day(31)
    with pytest.raises(RevocationListStale, match=EXPORT):
        company.sealer().seal(b"2 chairs")
    with pytest.raises(RevocationListStale, match=EXPORT):
        company.opener().open(sealed.body)


@pytest.mark.extended
def test_the_advised_command_renews_a_production_crl_without_a_broker(
    tmp_path, go_to_day, caplog, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CIPHERMQ_HOME", str(tmp_path / "ciphermq"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    Path("ca.passphrase").write_text("a long passphrase for the CA\n")
    unlock = "--passphrase-file ca.passphrase"
    for words in (
        f"init --production --port {free_port()} {unlock}",
        f"identity add billing --no-passphrase {unlock}",
        "keys export keys --identity billing",
    ):
        assert run(words.split()) == 0
    identity = str(tmp_path / "ciphermq/identities/billing")
    proxy = SealingService(SealingSettings(identity=identity, keys="keys", consume=(CONSUME,)))
    go_to_day(6)
    assert "revocation_list" in refresh(proxy)
    advised = re.search(r"`ciphermq (ca \w+)` where the CA is", caplog.text)[1]
    issue, copy = re.search(r"\$ ciphermq (ca .*) && cp (.*)", REFERENCE.read_text()).groups()
    assert issue == f"{advised} {unlock}"
    assert run(shlex.split(issue)) == 0
    shutil.copy(*shlex.split(copy))
    assert "revocation_list" not in refresh(proxy)


def test_a_folder_that_cant_be_written_is_warned_of(company, go_to_day, caplog, monkeypatch):
    write_file = disk.write_file

    def read_only(path, *arguments, **options):
        if path.parent == company.keys:
            raise PermissionError("read-only")
        write_file(path, *arguments, **options)

    go_to_day(360)
    renew_certificates(company)
    monkeypatch.setattr(disk, "write_file", read_only)
    billing = proxy_of(company, "billing")
    assert refresh(billing) == refresh(billing) == {"billing"}
    assert sum("read-only" in line and EXPORT in line for line in caplog.messages) == 1


def test_a_read_only_identity_with_a_current_record_gets_no_warning(company, caplog, monkeypatch):
    def read_only(directory):
        raise IdentityError(f"{directory} can't be written")

    monkeypatch.setattr(sealing_keys, "locked", read_only)  # permissions don't stop root
    assert refresh(proxy_of(company, "billing")) == set()
    assert not caplog.messages


def test_the_record_of_a_newer_key_on_another_machine_stays(company, go_to_day, tmp_path):
    copy = Identity.load(shutil.copytree(company.deployment.identity("billing"), tmp_path / "copy"))
    copy.rotate_key(clock.now_ms())
    export_records(copy, company.keys)
    exported = (company.keys / "billing.pem").read_bytes()
    go_to_day(360)
    renew_certificates(company)
    assert refresh(proxy_of(company, "billing")) == {"billing"}
    assert (company.keys / "billing.pem").read_bytes() == exported


def test_an_identity_that_has_exported_nothing_gets_no_record(company):
    (company.keys / "shop.pem").unlink()
    refresh(proxy_of(company, "shop"))
    assert not (company.keys / "shop.pem").exists()


@pytest.mark.extended
def test_a_running_proxy_has_the_expiries_in_its_metrics(company):
    with Proxy() as proxy:
        proxy("SEAL", "IDENTITY", str(company.deployment.identity("shop")), str(company.keys))
        proxy("SEAL", "PUBLISH", "orders", "/", "*", "#", "TO", "billing")
        proxy("METRICS", "START", str(port := free_port()))

        def value(metric):
            page = httpx.get(f"http://127.0.0.1:{port}/metrics").text
            start = f'ciphermq_proxy_{metric}{{name="billing",what="key_record"}} '
            return [float(line.split()[-1]) for line in page.splitlines() if line.startswith(start)]

        until(lambda: value("sealing_expiring") == [0], "the record is not in the metrics")
        assert 364 < value("sealing_remaining_seconds")[0] * 1000 / DAY_MS <= 365
