"""An identity's files, certificate requests, answers and exported identities.

The first part chooses what is done. Each other part replaces one file of a valid identity: a byte
for the file, a byte for its form, and its content. The target can armour the content, and have the
CA sign it first; in the file of seeds it repairs the checks instead. For a mount, the form also
says whether the file is in the state directory.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest import mock

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq._common.decoding import UNDECODABLE
from ciphermq.cli.identities import rotation as cli_rotation
from ciphermq.crypto import group_records, key_records
from ciphermq.crypto.keystore import files as key_files
from ciphermq.crypto.keystore import formats, passphrase
from ciphermq.crypto.keystore.armour import armour, label_of, strip_armour
from ciphermq.crypto.keystore.seeds import KeySeed
from ciphermq.crypto.pki import authority, crl_file, names
from ciphermq.crypto.pki.verify import key_sha256
from ciphermq.crypto.sealing import groups
from ciphermq.errors import CipherMQError
from ciphermq.identity import bundle, enrol, files, pem_files, seed_file, view
from ciphermq.identity.bundle import Bundle
from ciphermq.identity.directory import STATE_VARIABLE, IdentityDirectory
from ciphermq.identity.files import (
    IdentitySettings,
    RotationSettings,
    TokenSettings,
    V1IdentitySettings,
)
from ciphermq.identity.identity import Identity
from ciphermq.identity.sealing_keys import SealingKeysState
from ciphermq.identity.seed_file import HeldSeed
from ciphermq.identity.trust import KnownClient, TrustContent
from ciphermq.protocol import ids
from ciphermq.protocol.grouprecord import GroupMember, GroupRecord
from ciphermq.protocol.suites import Suite
from ciphermq.protocol.v1_format import SessionSeal
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from support.security.sealing import DAY_MS, NOW_MS, Party

COVERS = (
    "ciphermq.identity.files",
    "ciphermq.identity.identity",
    "ciphermq.identity.bundle",
    "ciphermq.identity.directory",
    "ciphermq.identity.enrol",
    "ciphermq.identity.group_files",
    "ciphermq.identity.mounted_trust",
    "ciphermq.identity.pem_files",
    "ciphermq.identity.scheduled_keys",
    "ciphermq.identity.sealing_keys",
    "ciphermq.identity.seed_file",
    "ciphermq.identity.trust",
    "ciphermq.identity.view",
    "ciphermq.crypto.keystore.armour",
    "ciphermq.crypto.keystore.files",
    "ciphermq.crypto.keystore.formats",
    "ciphermq.crypto.keystore.passphrase",
    "ciphermq.crypto.pki.crl",
    "ciphermq.crypto.pki.keyfile",
    "ciphermq.crypto.pki.names",
    "ciphermq.crypto.pki.pem",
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
    b"[rotation]\n",
    b"dedicated_issuer = true\n",
    b"spiffe://",
    b"\\u007f",
)

_AS_IT_IS, _ARMOURED, _SIGNED, _MISSING = range(4)
_IN_STATE = 4
_ALICE, _BOB = _pki.party("alice"), _pki.party("bob")
_KEY, _TLS_KEY = _pki.private_key("alice"), _pki.private_key("tls")
_KEY_ID = _ALICE.opener.key_id.hex()
_SETTINGS = IdentitySettings("alice", "cmq://broker.example:5671")
_NEWER_CRL = _pki.crl(1, number=5)
_BUNDLE, _BOX = "exported", "box"
"""Files that are no part of the identity."""
_KEYS, _SEEDS = "sealing/keys.json", "sealing/seeds.json"
_GROUP, _REMOVED = "groups/jobs.pem", "groups/jobs.removed"
_STATE = "state/"
"""The prefix of the files in a mount's state directory."""
_OLDEST_DAY = NOW_MS // DAY_MS - 100
"""A seed costs a key for each day since its own, so an older one gets no valid check."""


def _group_record() -> bytes:
    key, signer = groups.GroupKey(Suite.X25519, bytes(32)), _ALICE.signer
    record = GroupRecord(
        group="alice/jobs",
        suite=key.suite,
        public_key=key.opener().public_key,
        version=5,
        not_before_ms=NOW_MS,
        not_after_ms=NOW_MS + DAY_MS,
        certificate_sha256=signer.certificate_sha256,
        members=(GroupMember("alice", None),),
        former_keys=groups.encrypt_former("alice/jobs", key, []),
        certificates=(1,),
    )
    return group_records.make(signer, record)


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


_BOBS_RECORD, _GROUP_RECORD = _record(_BOB), _group_record()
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
    _KEYS: ("", msgspec.json.encode(SealingKeysState(_KEY_ID, 5, {_KEY_ID: NOW_MS}))),
    f"sealing/{_KEY_ID}.key": _unarmoured(
        key_files.encode_key(_ALICE.opener.suite, _ALICE.opener.private_bytes())
    ),
    "sealing/record.pem": ("CIPHERMQ KEY RECORD", _record(_ALICE)),
    files.REQUEST: ("CERTIFICATE REQUEST", _pki.sign(_REQUEST, _KEY)),
    _BUNDLE: ("CIPHERMQ IDENTITY", b""),
    _BOX: ("", _box()),
}
"""The label and the content of each file."""
_LABELS = {name: label for name, (label, _) in _VALID.items()}
_LABELS |= {_SEEDS: "", _GROUP: "CIPHERMQ GROUP RECORD", _REMOVED: "CIPHERMQ GROUP RECORD"}
_NAMES = list(_LABELS)
_TEXTS = {name: armour(label, data) if label else data for name, (label, data) in _VALID.items()}

Texts = dict[str, bytes]


def run(data: bytes) -> None:
    first, *parts = inputs.split(data)
    action, texts = _ACTIONS[sum(first) % len(_ACTIONS)], dict(_TEXTS)
    for part in (each for each in parts if len(each) > 1):
        name, form, content = _NAMES[part[0] % len(_NAMES)], part[1] % 4, part[2:]
        if form == _SIGNED and name == _SEEDS:
            form, content = _AS_IT_IS, _with_checks(content)
        elif form == _SIGNED:
            content = _pki.sign(content, _KEY if name == files.REQUEST else _pki.CA_KEY)
        path = _STATE + name if action is _mount and part[1] & _IN_STATE else name
        texts[path] = content if form == _AS_IT_IS else armour(_LABELS[name], content)
        if form == _MISSING:
            del texts[path]
    # Syncs would take most of the time, and nothing here crashes.
    with tempfile.TemporaryDirectory() as folder, mock.patch("os.fsync"), _pki.at():
        action(texts, Path(folder))


def _with_checks(text: bytes) -> bytes:
    try:
        stored = msgspec.json.decode(text, type=seed_file._StoredSeeds)
    except UNDECODABLE:
        return text
    for each in stored.seeds[:3]:
        if each.day >= _OLDEST_DAY:
            each.check = KeySeed(each.suite, each.day, each.secret).check()
    return msgspec.json.encode(stored)


def _write(texts: Texts, directory: Path) -> None:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, text in texts.items():
        if name not in (_BUNDLE, _BOX):
            (directory / name).parent.mkdir(mode=0o700, exist_ok=True)
            (directory / name).touch(0o600)
            (directory / name).write_bytes(text)


def _mount(texts: Texts, folder: Path) -> None:
    """A read-only identity. With seeds, its sealing keys are in the state directory."""
    moved = f"{files.SEALING}/" if _STATE + _SEEDS in texts else _STATE
    mounted = {name: text for name, text in texts.items() if not name.startswith((_STATE, moved))}
    state = {name.removeprefix(_STATE): texts[name] for name in texts if name not in mounted}
    directory = folder / "mount"
    _write(mounted, directory)
    with mock.patch.dict(os.environ, {STATE_VARIABLE: str(folder / "state")}):
        _write(state, IdentityDirectory(directory).state)
        with suppress(CipherMQError):
            bundle.collect(directory)
        _use(directory)


def _open(texts: Texts, directory: Path) -> None:
    _write(texts, directory)
    _use(directory)


def _use(directory: Path) -> None:
    with suppress(CipherMQError):
        view.describe(directory, NOW_MS)
        cli_rotation.describe(directory, NOW_MS)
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
    identity.groups.own_keys()
    if (keys := identity.scheduled_keys) is not None:
        keys.reload()
        keys.note_check(NOW_MS)
        keys.delete_before(NOW_MS // DAY_MS - 2, NOW_MS // DAY_MS)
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


_ACTIONS: tuple[Callable[[Texts, Path], None], ...] = (
    _open,
    _settings,
    _import,
    _unpack,
    _answer,
    _answer_of_another_ca,
    _request,
    _open_box,
    _mount,
)


def _input(action: Callable[[Texts, Path], None], name: str, form: int, content: bytes) -> bytes:
    return inputs.join(bytes([_ACTIONS.index(action)]), _part(name, form, content))


def _part(name: str, form: int, content: bytes) -> bytes:
    return bytes([_NAMES.index(name), form]) + content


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
    yield from _scheduled_and_mounted(to_be_signed)


def _scheduled_and_mounted(to_be_signed: dict[str, bytes]) -> Iterator[bytes]:
    rotation = RotationSettings(every_days=2, offline_days=1, retention_days=4)
    toml = msgspec.structs.replace(_SETTINGS, rotation=rotation, numbering=True).to_toml()
    schedule = _part(files.SETTINGS, _AS_IT_IS, toml)
    yield _input(_settings, files.SETTINGS, _AS_IT_IS, toml)
    yield _input(_open, files.SETTINGS, _AS_IT_IS, toml)
    day = NOW_MS // DAY_MS
    held = [
        seed_file._stored(HeldSeed(KeySeed(suite, day - age, bytes(32)), NOW_MS - age), None)
        for suite, age in ((Suite.P256, 6), (Suite.X25519, 1))
    ]
    text = msgspec.json.encode(seed_file._StoredSeeds(1, NOW_MS - DAY_MS, held))
    for action in (_open, _import):
        yield inputs.join(_input(action, _SEEDS, _SIGNED, text), schedule)
    yield inputs.join(_input(_mount, _SEEDS, _SIGNED | _IN_STATE, text), schedule)
    yield _input(_open, _GROUP, _ARMOURED, _GROUP_RECORD)
    for place in (0, _IN_STATE):
        for name in (files.TRUST, _KEYS):
            yield _input(_mount, name, place, _TEXTS[name])
        for name in (files.CERTIFICATE, files.CRL):
            yield _input(_mount, name, _SIGNED | place, to_be_signed[name])
        yield _input(_mount, _GROUP, _ARMOURED | place, _GROUP_RECORD)
    renewed = names.load(_pki.certificate("alice", issued_ms=NOW_MS)).tbs_certificate_bytes
    yield _input(_mount, files.CERTIFICATE, _SIGNED | _IN_STATE, renewed)
    yield inputs.join(
        _input(_mount, _GROUP, _ARMOURED, _GROUP_RECORD),
        _part(_REMOVED, _ARMOURED | _IN_STATE, _GROUP_RECORD),
    )
