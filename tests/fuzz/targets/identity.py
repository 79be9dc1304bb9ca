"""An identity's files, certificate requests, answers and exported identities.

The first part chooses what is done. Each other part replaces one file of a valid identity: a byte
for the file, a byte for its form, and its content. The target can armour the content, and have the
CA sign it first.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest import mock

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq.client.identity import bundle, enrol, files, pem_files, view
from ciphermq.client.identity.bundle import Bundle
from ciphermq.client.identity.files import IdentitySettings, TokenSettings, V1IdentitySettings
from ciphermq.client.identity.identity import Identity
from ciphermq.client.identity.sealing_keys import SealingKeysState
from ciphermq.client.identity.trust import KnownClient, TrustContent
from ciphermq.crypto import key_records
from ciphermq.crypto.keystore import files as key_files
from ciphermq.crypto.keystore import formats, passphrase
from ciphermq.crypto.keystore.armour import armour, label_of, strip_armour
from ciphermq.crypto.pki import authority, crl_file, names, renewal_request
from ciphermq.crypto.pki.verify import ChainVerifier, key_sha256
from ciphermq.errors import CipherMQError
from ciphermq.protocol import ids
from ciphermq.protocol.v1_format import SessionSeal
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from support.sealing import DAY_MS, NOW_MS, Party

COVERS = (
    "ciphermq.client.identity.files",
    "ciphermq.client.identity.identity",
    "ciphermq.client.identity.bundle",
    "ciphermq.client.identity.enrol",
    "ciphermq.client.identity.pem_files",
    "ciphermq.client.identity.sealing_keys",
    "ciphermq.client.identity.trust",
    "ciphermq.client.identity.view",
    "ciphermq.crypto.keystore.armour",
    "ciphermq.crypto.keystore.files",
    "ciphermq.crypto.keystore.formats",
    "ciphermq.crypto.keystore.passphrase",
    "ciphermq.crypto.pki.crl",
    "ciphermq.crypto.pki.keyfile",
    "ciphermq.crypto.pki.names",
    "ciphermq.crypto.pki.pem",
    "ciphermq.crypto.pki.renewal_request",
    "ciphermq.crypto.pki.verify",
)
MAX_LENGTH = 8192
MUTATIONS = 60
WORDS = (
    b"\xef\xbb\xbf",
    b"\xff\xfe",
    b"\r\n",
    b"[token]\n",
    b"[one_x]\n",
    b"spiffe://",
    b"\\u007f",
)

_AS_IT_IS, _ARMOURED, _SIGNED, _MISSING = range(4)
_ALICE, _BOB = _pki.party("alice"), _pki.party("bob")
_KEY, _TLS_KEY = _pki.private_key("alice"), _pki.private_key("tls")
_KEY_ID = _ALICE.opener.key_id.hex()
_SETTINGS = IdentitySettings("alice", "cmq://broker.example:5671")
_NEWER_CRL = _pki.crl(1, number=5)
_BUNDLE, _BOX = "exported", "box"
"""Files that are no part of the identity."""


def _record(party: Party) -> bytes:
    return key_records.make(
        party.signer,
        client=party.name,
        suite=party.opener.suite,
        public_key=party.opener.public_key,
        version=5,
        not_before_ms=NOW_MS,
        not_after_ms=NOW_MS + DAY_MS,
    )


def _requests() -> list[bytes]:
    """What the two requests of an identity on a token sign."""
    text = enrol.certificate_request("alice", _KEY, _TLS_KEY)
    both = authority.load_request(text), authority.load_companion(text)
    return [each.tbs_certrequest_bytes for each in both if each is not None]


def _unarmoured(text: bytes) -> tuple[str, bytes]:
    label = label_of(text) or ""
    return label, strip_armour(label, text)


def _box() -> bytes:
    with mock.patch.object(passphrase.os, "urandom", bytes):
        return passphrase.seal(b"phrase", b"secret", b"label", passphrase.CHEAP)


_BOBS_RECORD = _record(_BOB)
_REQUEST, _COMPANION = _requests()
_TRUST = TrustContent(
    format=1,
    clients={
        "bob": KnownClient(key_sha256(_pki.private_key("bob").public_key()).hex(), 1, 1, True)
    },
    revocation_lists={"0" * 64: 1},
    one_x={"bob": "0" * 64},
)
_PKCS8 = _KEY.private_bytes(
    Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
)
_VALID: dict[str, tuple[str, bytes]] = {
    files.SETTINGS: ("", _SETTINGS.to_toml()),
    files.CERTIFICATE: ("CERTIFICATE", _ALICE.signer.chain[0]),
    files.CA_CERTIFICATES: ("CERTIFICATE", _pki.CA),
    files.CRL: ("X509 CRL", _pki.crl(1, 2)),
    files.KEY: ("PRIVATE KEY", _PKCS8),
    files.TRUST: ("", msgspec.json.encode(_TRUST)),
    "sealing/keys.json": ("", msgspec.json.encode(SealingKeysState(_KEY_ID, 5, {_KEY_ID: NOW_MS}))),
    f"sealing/{_KEY_ID}.key": _unarmoured(
        key_files.encode_key(_ALICE.opener.suite, _ALICE.opener.private_bytes())
    ),
    "sealing/record.pem": ("CIPHERMQ KEY RECORD", _record(_ALICE)),
    files.REQUEST: ("CERTIFICATE REQUEST", _pki.sign(_REQUEST, _KEY)),
    _BUNDLE: ("CIPHERMQ IDENTITY", b""),
    _BOX: ("", _box()),
}
"""The label and the content of each file."""
_NAMES = list(_VALID)
_TEXTS = {name: armour(label, data) if label else data for name, (label, data) in _VALID.items()}

Texts = dict[str, bytes]


def run(data: bytes) -> None:
    action, *parts = inputs.split(data)
    texts = dict(_TEXTS)
    for part in (each for each in parts if len(each) > 1):
        name, form, content = _NAMES[part[0] % len(_NAMES)], part[1] % 4, part[2:]
        if form == _SIGNED:
            content = _pki.sign(content, _KEY if name == files.REQUEST else _pki.CA_KEY)
        texts[name] = content if form == _AS_IT_IS else armour(_VALID[name][0], content)
        if form == _MISSING:
            del texts[name]
    # Syncs would take most of the time, and nothing here crashes.
    with tempfile.TemporaryDirectory() as folder, mock.patch("os.fsync"):
        _ACTIONS[sum(action) % len(_ACTIONS)](texts, Path(folder))


def _write(texts: Texts, directory: Path) -> None:
    (directory / files.SEALING).mkdir(mode=0o700)
    for name, text in texts.items():
        if name not in (_BUNDLE, _BOX):
            (directory / name).touch(0o600)
            (directory / name).write_bytes(text)


def _open(texts: Texts, directory: Path) -> None:
    _write(texts, directory)
    with suppress(CipherMQError):
        view.describe(directory, NOW_MS)
    with suppress(CipherMQError):
        crl_file.read(directory / files.CRL, [_pki.ISSUER.certificate])
    if IdentitySettings.read(directory).one_x is not None:
        return  # it could name a folder anywhere
    # Not `Identity.load`, which would load the shared object that `[token]` names.
    identity = Identity(directory, None)
    identity.check(NOW_MS)
    identity.warnings(NOW_MS)
    identity.accept(_BOBS_RECORD, "bob", NOW_MS)
    identity.key_record(NOW_MS)
    identity.keys.lost()
    identity.install_crl(_NEWER_CRL)
    with no_refusal():
        identity.refresh()


def _settings(texts: Texts, _: Path) -> None:
    settings = IdentitySettings.parse(texts.get(files.SETTINGS, b""), "the input")
    with no_refusal():
        assert IdentitySettings.parse(settings.to_toml(), "the output") == settings


def _only(texts: Texts, *kept: str) -> Texts:
    return {name: texts[name] for name in kept if name in texts}


def _import(texts: Texts, directory: Path) -> None:
    parts = _only(texts, *filter(bundle.part_limit, _NAMES))
    text = bundle.pack("identity", "alice", parts)
    with no_refusal():
        exported = bundle.unpack(text)
    assert exported.files == parts
    enrol.import_identity(exported, directory / "alice", NOW_MS)


def _unpack(texts: Texts, directory: Path) -> None:
    path = directory / _BUNDLE
    path.write_bytes(texts.get(_BUNDLE, b""))
    exported = bundle.unpack(bundle.read(path))
    assert all(
        (directory / name).resolve().is_relative_to(directory.resolve()) for name in exported.files
    )


def _install(answer: Bundle, directory: Path) -> None:
    waiting = IdentitySettings("alice", "").to_toml()
    _write({files.SETTINGS: waiting, files.REQUEST: _TEXTS[files.REQUEST]}, directory)
    enrol.install_certificate(answer, directory, NOW_MS)


def _answer(texts: Texts, directory: Path) -> None:
    text = bundle.pack("certificate", "alice", _only(texts, *bundle.PUBLIC_PARTS))
    _install(bundle.unpack(text), directory)


def _answer_of_another_ca(texts: Texts, directory: Path) -> None:
    answer = pem_files.bundle_of(
        texts.get(files.CERTIFICATE, b""),
        authority=texts.get(files.CA_CERTIFICATES, b""),
        lists=texts.get(files.CRL, b""),
        url=_SETTINGS.url,
    )
    pem_files.check_complete(answer, directory)
    _install(answer, directory)


def _request(texts: Texts, directory: Path) -> None:
    """What the CA reads before it issues a certificate."""
    text = texts.get(files.REQUEST, b"")
    (directory / files.REQUEST).write_bytes(text)
    formats.explain(directory / files.REQUEST)
    request = authority.load_request(text)
    assert ids.is_client_id(names.request_name(request))
    authority.request_key(request)
    if authority.companion_named(request) is not None:
        companion = authority.load_companion(text) or authority.load_request(
            _pki.sign(_COMPANION, _TLS_KEY)
        )
        authority.check_companion(request, companion)


def _open_box(texts: Texts, _: Path) -> None:
    box = texts.get(_BOX, b"").ljust(8, b"\0")
    # A box may ask for up to `MAX_SCRYPT_MEMORY`, and for seconds of work, by design.
    if not 8 < box[5] <= passphrase.MAX_PBKDF2_LOG:
        assert passphrase.open_with("phrase", box, b"label", "the input") == b"secret"


def _renewal(texts: Texts, _directory: Path) -> None:
    """The box stands for a request for a renewal, and the certificate for its answer."""
    with suppress(CipherMQError):
        request = renewal_request.RenewalRequest.parse(texts.get(_BOX, b""))
        request.why_not_current(NOW_MS)
        request.check_signature()
    with suppress(CipherMQError):
        present = [names.load(_ALICE.signer.chain[0])]
        verifier = ChainVerifier([_pki.CA], _NEWER_CRL)
        renewal_request.check_answer(texts.get(files.CERTIFICATE, b""), present, verifier, NOW_MS)


_ACTIONS: tuple[Callable[[Texts, Path], None], ...] = (
    _open,
    _settings,
    _import,
    _unpack,
    _answer,
    _answer_of_another_ca,
    _request,
    _open_box,
    _renewal,
)


def _input(action: Callable[[Texts, Path], None], name: str, form: int, content: bytes) -> bytes:
    return inputs.join(bytes([_ACTIONS.index(action)]), bytes([_NAMES.index(name), form]) + content)


def _other_names() -> Iterator[bytes]:
    """What other CAs sign for the same client."""
    ours = x509.load_der_x509_certificate(_ALICE.signer.chain[0])
    address = x509.UniformResourceIdentifier("http://ca.example/crl")
    points = x509.CRLDistributionPoints([x509.DistributionPoint([address], None, None, None)])
    others = [x509.RFC822Name("a@example.com"), x509.UniformResourceIdentifier("spiffe://a/b")]
    for more in (
        [x509.DNSName("alice")],
        [x509.UniformResourceIdentifier("ciphermq:alice"), *others],
    ):
        builder = x509.CertificateBuilder(
            ours.issuer, x509.Name.from_rfc4514_string("O=Example"), _KEY.public_key(), 7,
            ours.not_valid_before_utc, ours.not_valid_after_utc,
            [each for each in ours.extensions if each.oid != x509.SubjectAlternativeName.oid],
        )  # fmt: skip
        builder = builder.add_extension(x509.SubjectAlternativeName(more), critical=False)
        builder = builder.add_extension(points, critical=False)
        yield builder.sign(_pki.CA_KEY, hashes.SHA384()).tbs_certificate_bytes


def seeds() -> Iterator[bytes]:
    to_be_signed = {
        files.CERTIFICATE: x509.load_der_x509_certificate(
            _ALICE.signer.chain[0]
        ).tbs_certificate_bytes,
        files.CA_CERTIFICATES: _pki.ISSUER.certificate.tbs_certificate_bytes,
        files.CRL: x509.load_der_x509_crl(_VALID[files.CRL][1]).tbs_certlist_bytes,
    }
    for name, (label, content) in _VALID.items():
        if bundle.part_limit(name):
            yield _input(_open, name, _AS_IT_IS, _TEXTS[name])
            if label:
                yield _input(_open, name, _ARMOURED, content)
    for action in (_open, _import, _answer, _answer_of_another_ca):
        for name, content in to_be_signed.items():
            yield _input(action, name, _SIGNED, content)
    for content in _other_names():
        yield _input(_open, files.CERTIFICATE, _SIGNED, content)
    yield _input(_answer, files.SETTINGS, _AS_IT_IS, _SETTINGS.to_toml())
    every = IdentitySettings(
        "alice", _SETTINGS.url, "broker", "P256", files.PKCS11,
        TokenSettings("module.so", "label", "1", "env:PIN", "01"),
        V1IdentitySettings(next(iter(SessionSeal)).value, enabled=True),
        crl_number_in_batches=True,
    )  # fmt: skip
    yield _input(_settings, files.SETTINGS, _AS_IT_IS, every.to_toml())
    parts = dict.fromkeys(filter(bundle.part_limit, _NAMES), b"part")
    text = bundle.pack("identity", "alice", parts)
    yield _input(_unpack, _BUNDLE, _AS_IT_IS, text)
    yield _input(_unpack, _BUNDLE, _ARMOURED, _unarmoured(text)[1])
    yield _input(_request, files.REQUEST, _SIGNED, _REQUEST)
    yield _input(_request, files.REQUEST, _AS_IT_IS, _VALID[files.REQUEST][1])
    second = armour("CERTIFICATE REQUEST", _pki.sign(_COMPANION, _TLS_KEY))
    yield _input(_request, files.REQUEST, _AS_IT_IS, _TEXTS[files.REQUEST] + second)
    yield _input(_open_box, _BOX, _AS_IT_IS, _TEXTS[_BOX])
    asked = renewal_request.make(_ALICE.signer, [names.load(_ALICE.signer.chain[0])], NOW_MS)
    yield _input(_renewal, _BOX, _AS_IT_IS, asked)
    yield _input(_renewal, files.CERTIFICATE, _SIGNED, to_be_signed[files.CERTIFICATE])
