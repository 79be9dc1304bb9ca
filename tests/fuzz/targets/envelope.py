"""Sealed batches, their plaintext and manifests, key records, group records and bitmaps.

The first byte chooses what the rest is. Most choices sign and seal the input as a client with a
valid certificate would, so that mutations get behind the signature and the encryption.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator
from contextlib import suppress

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq.client.payloads import headers
from ciphermq.client.receiving.opening import unseal
from ciphermq.crypto import group_records, key_records
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing import derivation, groups
from ciphermq.crypto.sealing.seal import assemble
from ciphermq.errors import BatchError, KeyRecordError
from ciphermq.protocol import (
    bitmap,
    body,
    envelope,
    grouprecord,
    ids,
    keyrecord,
    numbering,
    payload,
)
from ciphermq.protocol.body import Body
from ciphermq.protocol.grouprecord import GroupMember, GroupRecord, WrappedSecret
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.protocol.suites import Suite
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from fuzz.targets._frames import DEAD
from support.security import hpke
from support.security.sealing import DAY_MS, NOW_MS, SESSION_KEY, Recipe, open_batch

COVERS = (
    "ciphermq.protocol.envelope",
    "ciphermq.protocol.body",
    "ciphermq.protocol.bitmap",
    "ciphermq.protocol.numbering",
    "ciphermq.protocol.signedrecord",
    "ciphermq.protocol.keyrecord",
    "ciphermq.protocol.grouprecord",
    "ciphermq.crypto.sealing.verify",
    "ciphermq.crypto.sealing.open",
    "ciphermq.crypto.sealing.groups",
    "ciphermq.crypto.key_records",
    "ciphermq.crypto.group_records",
    "ciphermq.client.payloads.headers",
)
WORDS = tuple(
    name.encode() for name in (body.CRL_HEADER, body.NUMBER_HEADER, headers.PAYLOAD_HEADER)
)

_ALICE = _pki.party("alice")
_RECEIVERS = {
    each.name: each
    for each in (
        _pki.party("bob"),
        _pki.party("carol", Suite.P256),
        _pki.party("dave", Suite.MLKEM768_X25519),
    )
}
_BOB = _RECEIVERS["bob"]
_VERIFIER = ChainVerifier([_pki.CA], _pki.crl())
_BODY_KEY = derivation.derive(SESSION_KEY).body
_GROUP = "alice/jobs"
_GROUP_KEY = groups.GroupKey(Suite.X25519, bytes(range(32)))
_GROUP_KEY_ID = _GROUP_KEY.opener().key_id
_GENUINE = Recipe(_ALICE, [_BOB])
_BATCH_ID = _GENUINE.header().batch_id


def run(data: bytes) -> None:
    if data:
        _KINDS[data[0] % len(_KINDS)](data[1:])


def _batch(sealed: bytes) -> None:
    """A batch as the broker may change it: it opens only if it is the one that was sealed."""
    with suppress(BatchError):
        parts = envelope.parse(sealed)
        with no_refusal():
            assert envelope.read_header(sealed) == parts.header
            head = envelope.encode_header(parts.header)
            assert (
                envelope.build(head, parts.wraps, parts.body, parts.chain, parts.signature)
                == sealed
            )
        open_batch(sealed, receiver="bob", keyring=_BOB.keyring, verifier=_VERIFIER, now_ms=NOW_MS)
        assert sealed == _SEALED


def _seal(head: bytes, plaintext: bytes) -> bytes:
    wraps = b""
    for ref in envelope.decode_header(head).receivers:
        known = _RECEIVERS.get(ref.client)
        info = derivation.wrap_info(head, ref.client, ref.key_id)
        if known is None or known.opener.suite is not ref.suite:
            wraps += bytes(ref.suite.wrap_size)
        elif ref.suite is Suite.X25519:  # without randomness, for the starting input of `_batch`
            wraps += hpke.seal_base(
                ref.suite, bytes(32), known.opener.public_key, SESSION_KEY, info
            )
        else:
            wraps += keys.wrap(ref.suite, known.opener.public_key, SESSION_KEY, info)
    return assemble(head, wraps, _BODY_KEY, plaintext, _ALICE.signer)


_SEALED = _seal(envelope.encode_header(_GENUINE.header()), _GENUINE.plaintext)


def _signed_batch(data: bytes) -> None:
    head, plaintext = inputs.split(data, 2)
    sealed = _seal(head, plaintext)
    header = envelope.read_header(sealed)
    receiver = _RECEIVERS.get(header.receivers[-1].client, _BOB)
    opened = open_batch(
        sealed, receiver=receiver.name, keyring=receiver.keyring, verifier=_VERIFIER, now_ms=NOW_MS
    )
    assert opened.header.sender == "alice"
    if opened.messages.numbering is None:
        assert opened.messages.plaintext == plaintext
    last = header.count - 1
    with no_refusal():
        assert ids.parse_message_id(ids.message_id(header.batch_id, last)) == (
            header.batch_id,
            last,
        )
    _plaintext(opened.messages.plaintext)


def _plaintext(data: bytes) -> None:
    messages = body.decode(data, _BATCH_ID)
    assert messages.payloads() == [each.payload for each in messages]
    if messages.numbering is not None:
        with no_refusal():  # an Inbox stores the messages without their numbering
            stored = body.decode(messages.plaintext)
        assert list(stored) == list(messages)
        data = messages.plaintext
    outgoing = [
        OutgoingMessage(content, properties.headers, properties.content_type, sent_ms)
        for content, properties, sent_ms in messages
    ]
    with no_refusal():
        # The CRL's headers are removed by decoding.
        if messages.revocation_list is None and not messages.crl_numbers:
            assert Body.of(outgoing, layout=data[0]).data == data
        if (marked := Body(data).with_crl_numbers({"0" * 16: 7})) is not None:
            again = body.decode(marked.data)
            assert (again.crl_numbers, again.payloads()) == ({"0" * 16: 7}, messages.payloads())
    for each in messages:
        if (manifest := headers.manifest_in(each.properties)) is not None:
            own = headers.without_own(each.properties)
            made = manifest.message(own.headers, own.content_type, 0)
            assert headers.manifest_in(own._replace(headers=made.headers)) == manifest
            assert manifest.chunk_size > 0
            assert -(-manifest.size // manifest.chunk_size) == manifest.chunks


def _properties(data: bytes) -> None:
    """One message whose lengths are filled in, so that its properties can grow."""
    properties, content = inputs.split(data, 2)
    lengths = len(properties).to_bytes(4) + len(content).to_bytes(4)
    _plaintext(b"\2\0\1" + NOW_MS.to_bytes(8) + lengths + properties + content)


def _key_record(record: bytes) -> None:
    signed = keyrecord.parse(record)
    with no_refusal():
        encoded = keyrecord.encode_body(signed.record)
        assert keyrecord.build(encoded, signed.chain, signed.signature) == record
    verified = key_records.verify(
        record, expected_client="alice", verifier=_VERIFIER, now_ms=NOW_MS, highest_version=2
    )
    key_records.warning(verified, NOW_MS)
    keys.wrap(verified.suite, verified.public_key, SESSION_KEY, b"")


def _sign_key_record(data: bytes) -> bytes:
    """Sign a body. A key id of zeros becomes that of the key."""
    with suppress(KeyRecordError):
        said = keyrecord._decode_body(data)
        if not any(said.key_id):
            data = data[:-72] + keys.key_id(said.suite, said.public_key) + data[-56:]
    signer = _ALICE.signer
    return keyrecord.build(data, signer.chain, signer.sign(keyrecord.signed_bytes(data)))


def _group_record(record: bytes) -> None:
    signed = grouprecord.parse(record)
    with no_refusal():
        encoded = grouprecord.encode_body(signed.record)
        assert grouprecord.build(encoded, signed.chain, signed.signature) == record
    verified = group_records.verify(
        record, expected_group=_GROUP, verifier=_VERIFIER, now_ms=NOW_MS, ended=len(record) % 2 == 0
    )
    group_records.warning(verified, NOW_MS)
    group_records.check_version(verified, 2)
    keys.wrap(verified.suite, verified.public_key, SESSION_KEY, b"")
    if (member := verified.member("bob")) is not None and member.secret is not None:
        for key in groups.open_keys(verified, "bob", member.secret, _BOB.opener):
            key.opener()


def _sign_group_record(data: bytes) -> bytes:
    """Sign a body, in which the second part, encrypted, is put between the first and the third."""
    before, former, after = inputs.split(data, 3)
    cipher: AESGCM = groups._history_cipher(_GROUP_KEY)
    former = cipher.encrypt(bytes(12), former, groups._named(_GROUP, _GROUP_KEY_ID))
    data = before + len(former).to_bytes(4) + former + after
    signer = _ALICE.signer
    return grouprecord.build(data, signer.chain, signer.sign(grouprecord.signed_bytes(data)))


def _bitmap(data: bytes) -> None:
    count, most = int.from_bytes(data[:2]) % 1024 + 1, int.from_bytes(data[2:3])
    bits = bitmap.decode(data[3:], count)
    indices = list(bitmap.indices(bits))
    assert all(index < count for index in indices)
    assert bitmap.of(indices) == bits == bitmap.decode(bitmap.encode(bits, count), count)
    assert bitmap.lowest(bits, most) == bitmap.of(indices[:most])


def _numbered(data: bytes) -> None:
    """`data` is the numbering's bytes, in a batch of three messages that is sent again."""
    value = base64.b64encode(data)
    found = numbering.decode(value, 3, again=True)
    with no_refusal():
        assert numbering.encode(found, 3) == value
        plain = Body.of_payloads([b"a", b"b", b""], NOW_MS)
        marked = plain.with_numbering(_STREAM, found)
        assert marked is not None
        messages = body.decode(marked.data, _STREAM)
        assert (messages.numbering, messages.plaintext) == (found, plain.data)


_STREAM = bytes.fromhex("01900000000070008123456789abc000")

_KINDS: tuple[Callable[[bytes], object], ...] = (
    _batch,
    _signed_batch,
    _plaintext,
    _properties,
    _key_record,
    lambda data: _key_record(_sign_key_record(data)),
    _group_record,
    lambda data: _group_record(_sign_group_record(data)),
    _bitmap,
    unseal._dead,
    _numbered,
)


def seeds() -> Iterator[bytes]:
    yield b"\0" + _SEALED
    manifest = headers.PayloadManifest(payload.payload_of_manifest(1 << 40), 3, 100, 250, "a" * 64)
    announced = manifest.message({"name": "é"}, "text/plain", NOW_MS)
    plain = Body.of([OutgoingMessage(b"one", {"a": "b"}), OutgoingMessage(b"", {}, "a/b", 5)] * 2)
    plaintexts = [
        Body.of_payloads([b"one", b"two"], NOW_MS),
        plain,
        Body.of([announced], body.MANIFEST_LAYOUT),
        plain.with_crl(b"crl"),
        Body.of_payloads([b"one", b""], 1).with_crl_numbers({"a" * 16: 1, "b" * 16: 22}),
    ]
    runs = (numbering.Run(_STREAM, 2, 9, 0b10), numbering.Run(_STREAM[:-2] + bytes(2), 1))
    given = numbering.Numbering(_STREAM, runs, ((1, 4), (6, 9)), "ab" * 12, again=True)
    own = numbering.Numbering(_STREAM, (numbering.Run(b"", 1, 1),))
    one = Body.of([OutgoingMessage(b"one", {"a": "b"})]).with_numbering(_BATCH_ID, own)
    assert one is not None
    plaintexts += [
        one,
        Body.of([announced], body.MANIFEST_LAYOUT).with_numbering(_BATCH_ID, own),
        Body.of_payloads([b"a", b"b", b""], NOW_MS).with_numbering(_BATCH_ID, given),
    ]
    yield b"\3" + inputs.join(body._first_properties(one.data, 1), b"payload")
    everybody = list(_RECEIVERS.values())
    for number, plaintext in enumerate(plaintexts):
        assert plaintext is not None
        recipe = Recipe(_ALICE, everybody[: number % 3 + 1], plaintext=plaintext.data)
        header = recipe.but(expires_ms=number * NOW_MS * 2, exchange="events").header()
        yield b"\1" + inputs.join(envelope.encode_header(header), plaintext.data)
        yield b"\2" + plaintext.data
    yield b"\3" + inputs.join(body.encode_properties("a/b", announced.headers), b"payload")
    for each in everybody:
        record = keyrecord.KeyRecord(
            "alice", each.opener.suite, each.opener.public_key, bytes(16), 5, NOW_MS,
            NOW_MS + DAY_MS, _ALICE.signer.certificate_sha256,
        )  # fmt: skip
        yield b"\4" + _sign_key_record(keyrecord.encode_body(record))
        yield b"\5" + keyrecord.encode_body(record)
    yield b"\6" + _sign_group_record(_group_seed())
    yield b"\7" + _group_seed()
    yield b"\x08\0\x20\2" + bitmap.encode(0b1011, 33)
    yield b"\x09" + DEAD
    yield b"\x0a" + base64.b64decode(numbering.encode(given, 3))


def _group_seed() -> bytes:
    opener = _BOB.opener
    info = groups._wrap_info(_GROUP, _GROUP_KEY_ID, "bob", opener.key_id)
    wrap = hpke.seal_base(opener.suite, bytes(32), opener.public_key, _GROUP_KEY.secret, info)
    former = groups.encrypt_former(_GROUP, _GROUP_KEY, [])
    record = GroupRecord(
        group=_GROUP,
        suite=_GROUP_KEY.suite,
        public_key=_GROUP_KEY.opener().public_key,
        version=5,
        not_before_ms=NOW_MS,
        not_after_ms=NOW_MS + DAY_MS,
        certificate_sha256=_ALICE.signer.certificate_sha256,
        members=(
            GroupMember("alice", None),
            GroupMember("bob", WrappedSecret(opener.suite, opener.key_id, wrap)),
        ),
        former_keys=former,
        certificates=(1, 2),
    )
    before, _, after = grouprecord.encode_body(record).partition(len(former).to_bytes(4) + former)
    return inputs.join(before, b"".join(bytes([suite]) + bytes(32) for suite in Suite), after)
