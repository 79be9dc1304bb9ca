"""The pages on the envelope and on an identity's files say what the code does."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from ciphermq._common import limits
from ciphermq.identity import files
from ciphermq.identity.identity import Identity
from ciphermq.identity.sealing_keys import SealingKeysState
from ciphermq.identity.trust import KnownClient, TrustContent, TrustFile
from ciphermq.protocol.body import MAX_HEADERS
from ciphermq.protocol.envelope import HeaderTemplate, ReceiverRef
from ciphermq.protocol.suites import Suite

ROOT = Path(__file__).parents[2]
ENVELOPE = (ROOT / "docs/internals/envelope.md").read_text()
FILES = (ROOT / "docs/internals/identity-files.md").read_text()
VECTORS = ROOT / "tests/vectors"
IDENTITY = json.loads((VECTORS / "identity.json").read_text(encoding="utf-8"))


def table(page: str, head: str) -> list[list[str]]:
    """The rows of the first table whose head begins with `head`."""
    lines = page[page.index(f"\n| {head}") + 1 :].partition("\n\n")[0].splitlines()
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]


# --- the envelope -------------------------------------------------------------------------------


def test_the_pages_limits_match_the_code() -> None:
    assert [int(most.replace(",", "")) for _, most in table(ENVELOPE, "limit")] == [
        limits.MAX_BATCH_MESSAGES,
        limits.MAX_RECEIVERS,
        limits.MAX_HEADER_P,
        limits.MAX_NAME,
        limits.MAX_PLAINTEXT,
        MAX_HEADERS,
        limits.MAX_PROPERTIES,
        limits.MAX_CHAIN,
        limits.MAX_SIGNATURE,
    ]


def test_the_pages_formula_gives_the_size_of_a_header() -> None:
    fixed, each = map(int, re.search(r"P has (\d+) bytes, (\d+) more", ENVELOPE).groups())
    receivers = tuple(ReceiverRef(name, bytes(16), Suite.P256) for name in "bc")
    batch_id = bytes.fromhex("00000000000070008000000000000000")
    header = HeaderTemplate("a", bytes(32), "x", "k", receivers).encode(
        batch_id, 0, 0, 1, bytes(32)
    )
    assert len(header) == fixed + 2 * each + len("abcxk")


def test_the_page_lists_every_header_that_the_code_defines() -> None:
    in_code = {
        name
        for folder in ("protocol", "crypto", "client")
        for path in (ROOT / "src/ciphermq" / folder).rglob("*.py")
        for name in re.findall(r'HEADER: Final = "(ciphermq-[a-z-]+)"', path.read_text())
    }
    said = " ".join(row[0] for row in table(ENVELOPE, "header | for"))
    assert set(re.findall(r"`(.+?)`", said)) == in_code


@pytest.mark.parametrize(
    ("name", "section"),
    [("batches", "### How a receiver checks a batch"), ("key_records", "## Key records")],
)
def test_every_code_of_the_vectors_has_its_step(name: str, section: str) -> None:
    steps = table(ENVELOPE.partition(section)[2], "step")
    said = set(re.findall(r"`(.+?)`", " ".join(row[-1] for row in steps)))
    refused = json.loads((VECTORS / f"{name}.json").read_text(encoding="utf-8"))["refused"]
    assert {each["error"] for each in refused} <= said
    assert all(f"`{code}`" in (ROOT / "docs/reference/errors.md").read_text() for code in said)


# --- an identity's files ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("section", "head", "kind"),
    [
        ("## keys.json", "member", SealingKeysState),
        ("## trust.json", "member", TrustContent),
        ("## trust.json", "member of a client", KnownClient),
    ],
)
def test_the_page_lists_each_json_member_with_its_default(
    section: str, head: str, kind: type[msgspec.Struct]
) -> None:
    def default(field: msgspec.structs.FieldInfo) -> str:
        if field.required:
            return ""
        value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
        return f"`{json.dumps(value)}`"

    said = {row[0].strip("`"): row[1] for row in table(FILES.partition(section)[2], head)}
    assert said == {field.name: default(field) for field in msgspec.structs.fields(kind)}


def test_every_file_and_setting_is_named() -> None:
    names = [value for name, value in vars(files).items() if name.isupper()]
    for name in names:
        if isinstance(name, str) and re.fullmatch(r"[a-z-]+\.[a-z]+", name):
            assert name in FILES
    for field in msgspec.structs.fields(files.IdentitySettings):
        assert f"`{field.name}`" in FILES


def from_pem(name: str, label: str) -> bytes:
    first, *lines, _ = IDENTITY["files"][name].splitlines()
    assert first == f"-----BEGIN {label}-----"
    assert label in FILES
    return base64.b64decode("".join(lines))


def open_box(box: bytes, passphrase: str, where: str, head: bytes = b"") -> bytes:
    """Opens a box without the package, with the label that the page gives for `where`."""
    parts = dict(table(FILES, "box in"))[f"`{where}`"].strip("`").split(" ‖ ")
    values = {"0": b"\0", "u8 suite": head[:1], "key id": head[1:]}
    label = b"".join(values.get(part, part.strip('"').encode()) for part in parts)
    assert box[:5] == b"CMQP\x01"
    key = hashlib.scrypt(
        passphrase.encode(), salt=box[8:24], n=2 ** box[5], r=box[6], p=box[7], maxmem=2**28
    )
    return AESGCM(key[:32]).decrypt(box[24:36], box[36:], box[:36] + label)


@pytest.mark.extended
def test_the_page_leads_from_a_passphrase_to_the_keys() -> None:
    box = from_pem("key.pass", "CIPHERMQ WRAPPED PASSWORD")
    password = open_box(box, IDENTITY["passphrase"], "key.pass").decode()
    assert password == IDENTITY["password"]
    key = load_pem_private_key(IDENTITY["files"]["key.pem"].encode(), password.encode())
    assert key.private_numbers().private_value == int(IDENTITY["certificate_key"], 16)
    assert len(IDENTITY["sealing_keys"]) == len(Suite)
    for key_id, private_key in IDENTITY["sealing_keys"].items():
        content = from_pem(f"sealing/{key_id}.key", "CIPHERMQ ENCRYPTED PRIVATE KEY")
        assert content[1:17].hex() == key_id
        found = open_box(content[17:], password, "sealing/KEY-ID.key", content[:17])
        assert found.hex() == private_key


@pytest.mark.extended
def test_the_code_reads_the_same_identity(tmp_path: Path) -> None:
    (tmp_path / "sealing").mkdir(mode=0o700)
    for name, text in IDENTITY["files"].items():
        (tmp_path / name).touch(mode=0o600)
        (tmp_path / name).write_text(text)
    identity = Identity.load(tmp_path, IDENTITY["passphrase"])
    keys = {key.key_id.hex(): key.private_bytes().hex() for key in identity.keyring}
    assert keys == IDENTITY["sealing_keys"]
    trust = TrustFile(tmp_path / "trust.json")
    known = trust.known("bob")
    record = trust.accept(
        bytes.fromhex(IDENTITY["record_of_bob"]),
        expected_client="bob",
        verifier=identity.verifier,
        now_ms=IDENTITY["now_ms"],
    )
    assert (known.pin, known.version) == (record.certificate_key_sha256.hex(), record.version)
