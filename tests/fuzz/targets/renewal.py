"""Requests for renewals and their answers, at the broker, the CA and the client.

The parts are: a byte each for the place, flags and the date; how many milliseconds old the request
is; two certificates; and other bytes, whose meaning the place decides. The target makes a request
of the certificates, which a client with a valid certificate signs. With a flag, the CA signs a
certificate first.
"""

from __future__ import annotations

import asyncio
import sqlite3
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import msgspec

from ciphermq._common import clock
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.audit.trail import NoTrail
from ciphermq.client.renewal import renewal_agent
from ciphermq.crypto.pki import authority, names, pem, renewal_request
from ciphermq.crypto.pki.enrolment import ENROLMENT, Enrolment
from ciphermq.crypto.pki.issued import ISSUED
from ciphermq.crypto.pki.renewal_request import RenewalRequest, check_answer, holder_of
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import CipherMQError
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.catalog.renewals import SqliteRenewals
from ciphermq.server.renewal.admission import why_only_renewal
from ciphermq.server.renewal.desk import RenewalDesk
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from support.security.sealing import DAY_MS, NOW_MS

COVERS = (
    "ciphermq.crypto.pki.renewal_request",
    "ciphermq.crypto.pki.renewing",
    "ciphermq.crypto.pki.enrolment",
    "ciphermq.crypto.pki.names",
    "ciphermq.client.renewal.renewal_agent",
    "ciphermq.server.renewal.admission",
    "ciphermq.server.renewal.desk",
)
MUTATIONS = 100

_SIGN_FIRST, _SIGN_SECOND, _WHOLE, _ENROLMENT = 1, 2, 4, 8
"""Flags. With `_WHOLE`, the other bytes are the whole request, and with `_ENROLMENT` that file."""
_DAYS = 2
"""The unit of the date."""
_DUE, _EXPIRED = 150, 190

_SIGNER = _pki.party("alice").signer
_PRESENT = _pki.certificate("alice"), _pki.certificate("alice", only_connects=True)
_HOLDERS = [holder_of(names.load(each)) for each in _PRESENT]
_CRL = _pki.crl(1)
_VERIFIER = ChainVerifier([_pki.CA], _CRL)
_ENROLLED = msgspec.json.encode(Enrolment(("alice",), ("broker.example",), 90, 30, NOW_MS))


class _Given(NamedTuple):
    flags: int
    certificates: list[bytes]
    request: bytes
    other: bytes

    @property
    def answer(self) -> bytes:
        return self.other or b"".join(pem.block("CERTIFICATE", it) for it in self.certificates)


def _signed(certificates: list[bytes], made_ms: int) -> bytes:
    body = b"CMQN\1" + (made_ms % 2**64).to_bytes(8) + bytes([len(certificates)])
    body += b"".join(len(each).to_bytes(2) + each for each in certificates)
    return body + _SIGNER.sign(renewal_request._LABEL + body)


def run(data: bytes) -> None:
    first, age, *two, other = inputs.split(data, 5)
    place, flags, date = first[:3].ljust(3, b"\0")
    now_ms = NOW_MS + date * _DAYS * DAY_MS
    certificates = [
        _pki.sign(each) if flags & flag else each
        for each, flag in zip(two, (_SIGN_FIRST, _SIGN_SECOND), strict=True)
        if each
    ]
    made_ms = now_ms - int.from_bytes(age, signed=True)
    request = other if flags & _WHOLE else _signed(certificates, made_ms)
    with _pki.at(now_ms):
        asyncio.run(_PLACES[place % len(_PLACES)](_Given(flags, certificates, request, other)))


async def _broker(given: _Given) -> None:
    """A client connects and asks, and the CA's command collects and answers."""

    async def store(work: Callable[[sqlite3.Connection], object]) -> None:
        work(database)

    catalog = SimpleNamespace(renewals=SqliteRenewals(store))
    desk = RenewalDesk(catalog, lambda: _VERIFIER, clock.now_ms, NoTrail())
    if given.flags & _SIGN_FIRST and given.certificates:  # TLS admits no other
        with suppress(CipherMQError):
            why_only_renewal(_VERIFIER, given.certificates[0], clock.now_ms())
    with closing(sqlite3.connect(":memory:")) as database:
        with suppress(CipherMQError):
            await desk.ask("alice", given.request)
        with suppress(CipherMQError):
            await desk.answer(_HOLDERS[0], given.answer, "refused")
        with no_refusal():
            for each in (await desk.waiting("")).requests:
                asked = RenewalRequest.parse(each).certificates
                assert {names.client_id_of(one) for one in asked} == {"alice"}
            await desk.published()
        await desk.ask("alice", _signed([_PRESENT[0]], clock.now_ms()))


async def _ca(given: _Given) -> None:
    """A hostile broker lists the request. The other bytes may be its answer in msgpack instead."""
    published: list[bytes] = []

    async def request(kind: type[frames.Request], **members: Any) -> object:
        if kind is frames.RenewalPut and members["certificates"]:
            published.append(members["certificates"])
        elif kind is frames.RenewalList and given.other and not given.flags & (_WHOLE | _ENROLMENT):
            with suppress(*UNDECODABLE, TypeError):
                return {} if members["after"] else msgspec.msgpack.decode(given.other)
        return _CRL if kind is frames.CrlGet else {"requests": [given.request]}

    with tempfile.TemporaryDirectory() as folder, mock.patch("os.fsync"):
        ca = _authority(Path(folder), given.other if given.flags & _ENROLMENT else _ENROLLED)
        crl = ca.revocation_list()
        hello = frames.Hello(takes_crls={crl.issuer_id: 1})
        connection = SimpleNamespace(hello=hello, request=request)
        await renewal_agent._serve(ca, connection, renewal_agent.RenewalRun(crl))
    for answer in published:
        renewed = renewal_request.parse_answer(answer)
        assert [holder_of(each) for each in renewed] == [
            _HOLDERS[0],
            *[_HOLDERS[1]] * (len(renewed) - 1),
        ]


def _authority(path: Path, enrolment: bytes) -> authority.Authority:
    (path / ISSUED).mkdir()
    for number, each in enumerate(_PRESENT, 1):
        (path / ISSUED / f"{number:06}-0.crt").write_bytes(pem.block("CERTIFICATE", each))
    (path / authority.CERTIFICATE).write_bytes(pem.block("CERTIFICATE", _pki.CA))
    (path / authority.REVOCATION_LIST).write_bytes(pem.block("X509 CRL", _CRL))
    (path / ENROLMENT).write_bytes(enrolment)
    return authority.Authority(path, _pki.CA_KEY)


async def _client(given: _Given) -> None:
    """A hostile broker answers with the certificates, or with the other bytes."""
    present = [names.load(each) for each in _PRESENT[: max(1, len(given.certificates))]]
    renewed = check_answer(given.answer, present, _VERIFIER, clock.now_ms())
    assert [each.public_key() for each in renewed] == [each.public_key() for each in present]
    renewal_request.due_ms(renewed)


_PLACES: tuple[Callable[[_Given], Awaitable[None]], ...] = (_broker, _ca, _client)


def _input(
    place: Callable[[_Given], Awaitable[None]], flags: int, *two: bytes, other: bytes = b""
) -> bytes:
    head = bytes([_PLACES.index(place), flags, _DUE])
    return inputs.join(head, b"\1", *two, *[b""] * (2 - len(two)), other)


def seeds() -> Iterator[bytes]:
    now_ms, both = NOW_MS + _DUE * _DAYS * DAY_MS, _SIGN_FIRST | _SIGN_SECOND
    renewed = [
        _pki.certificate("alice", only_connects=it, issued_ms=now_ms) for it in (False, True)
    ]
    for place, two in (
        (_broker, _PRESENT),
        (_broker, renewed),
        (_ca, _PRESENT),
        (_client, renewed),
    ):
        yield _input(place, 0, *two)
        yield _input(place, _SIGN_FIRST, names.load(two[0]).tbs_certificate_bytes)
        yield _input(place, both, *(names.load(each).tbs_certificate_bytes for each in two))
    request = _signed(list(_PRESENT), now_ms)
    for place in (_broker, _ca):
        yield _input(place, _WHOLE, other=request)
    yield _input(_ca, 0, other=msgspec.msgpack.encode(frames.RenewalPage((request,), "last")))
    expired = bytes([_PLACES.index(_ca), _ENROLMENT, _EXPIRED])
    yield inputs.join(expired, b"\1", _PRESENT[0], b"", _ENROLLED)
    yield _input(_ca, _ENROLMENT, _PRESENT[0], other=_ENROLLED)
    yield _input(_client, 0, other=pem.block("CERTIFICATE", renewed[0]))
