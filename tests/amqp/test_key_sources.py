"""Where keys come from: a CipherMQ broker and a web server, groups, and keys that change."""

from __future__ import annotations

import functools
import shutil
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

import ciphermq.sync
from ciphermq import amqp
from ciphermq.amqp.directory import open_directory
from ciphermq.amqp.records import export_records
from ciphermq.errors import (
    CertificateError,
    ConnectFailed,
    KeyMissing,
    UnknownKey,
    UnknownReceiver,
    UsageError,
)
from ciphermq.testing.processes import free_port
from support.queues.background import background_broker
from support.queues.deployment import make_deployment, now_ms
from support.rabbit.sealed_amqp import Company


class _Quiet(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def web(company: Company) -> Iterator[str]:
    handler = functools.partial(_Quiet, directory=str(company.keys))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


@pytest.mark.extended
def test_key_records_are_fetched_from_a_web_server(company: Company, web: str) -> None:
    deployment = company.deployment
    shop, billing = deployment.identity("shop"), deployment.identity("billing")
    body = amqp.AmqpSealer("orders", shop, "billing", keys=web).seal(b"1").body
    opener = amqp.AmqpOpener(billing, rules="orders", senders="shop", keys=web)
    assert opener.open(body).body == b"1"
    with pytest.raises(UnknownReceiver, match=r"nobody\.pem"):
        amqp.AmqpSealer("orders", shop, "nobody", keys=web).renew()


def test_an_unavailable_web_server_raises_connect_failed(company: Company) -> None:
    gone = f"http://127.0.0.1:{free_port()}"
    with pytest.raises(ConnectFailed):
        amqp.AmqpSealer("o", company.deployment.identity("shop"), "billing", keys=gone).renew()


@pytest.mark.extended
def test_groups_work_with_records_from_a_broker(tmp_path: Path) -> None:
    deployment = make_deployment(tmp_path, clients=["shop", "ann", "ben"])
    shop, ann, ben = (deployment.identity(name) for name in ("shop", "ann", "ben"))
    with background_broker(deployment) as broker:
        for path in (shop, ann, ben):
            with ciphermq.sync.connect(broker.url, identity=path) as client:
                client.register_key()
        with ciphermq.sync.connect(broker.url, identity=ann) as client:
            client.groups.create("ann/packers", ["ben"])
        body = amqp.AmqpSealer("orders", shop, "ann/packers", keys=broker.url).seal(b"1").body
        for member in (ann, ben):
            opener = amqp.AmqpOpener(member, rules="orders", senders="shop", keys=broker.url)
            assert opener.open(body).sender == "shop"
        reply = amqp.AmqpSealer("replies", ben, "shop", keys=broker.url).seal(b"2").body
        opener = amqp.AmqpOpener(shop, rules="replies", senders="ann/packers", keys=broker.url)
        assert opener.open(reply).sender == "ben"


def test_an_identity_that_nobody_accepts_seals_nothing(tmp_path: Path) -> None:
    company = Company(tmp_path)
    source = open_directory(company.deployment.identity("shop"), company.keys)
    sealer, other = (
        amqp.AmqpSealer(rule, source.identity, "billing", keys=source) for rule in "ab"
    )
    for one in (sealer, other):
        assert one.renew() is one.key
    company.deployment.revoke("shop")
    shutil.copy(company.deployment.ca_dir / "crl.pem", company.keys)
    source.refresh()
    for one in (sealer, other):
        with pytest.raises(CertificateError, match="revoked"):
            one.seal(b"1")


@pytest.mark.extended
def test_an_export_keeps_a_newer_crl_and_the_files_of_another_ca(tmp_path: Path) -> None:
    company = Company(tmp_path / "one")
    company.deployment.revoke("eve")
    newest = (company.deployment.ca_dir / "crl.pem").read_bytes()
    (company.keys / "crl.pem").write_bytes(newest)
    export_records(company.deployment.load("billing"), company.keys)
    assert (company.keys / "crl.pem").read_bytes() == newest
    other = make_deployment(tmp_path / "two", clients=["billing", "dora"])
    with pytest.raises(UsageError, match="another CA"):
        export_records(other.load("billing"), company.keys)
    export_records(other.load("dora"), company.keys)
    assert (company.keys / "crl.pem").read_bytes().count(b"BEGIN X509 CRL") == 2


def test_waiting_messages_open_after_a_key_change_until_the_old_key_is_deleted(
    tmp_path: Path,
) -> None:
    company = Company(tmp_path)
    before = company.sealer().seal(b"before").body
    billing = company.deployment.load("billing")
    former = billing.current_key.key_id
    billing.rotate_key(now_ms())
    export_records(billing, company.keys)
    after = company.sealer().seal(b"after").body
    opener = company.opener()
    assert [opener.open(body).body for body in (before, after)] == [b"before", b"after"]
    # A lost key stops the consumer. If the key was deleted on purpose, only the message fails.
    key = billing.path / "sealing" / f"{former.hex()}.key"
    kept = key.read_bytes()
    key.unlink()
    with pytest.raises(KeyMissing):
        company.opener().open(before)
    key.write_bytes(kept)
    key.chmod(0o600)
    company.deployment.load("billing").keys.prune(now_ms() + 400 * 86_400_000)
    with pytest.raises(UnknownKey):
        company.opener().open(before)
