"""The application on a SmartCard-HSM, the chip in a Nitrokey HSM 2, as a state machine.

It answers the commands (APDUs) that OpenSC's driver `sc-hsm` sends, with real keys. Files and keys
have two-byte ids. OpenSC itself writes a description of each key into a file, and reads all these
files once, when it first sees the card.
"""

from __future__ import annotations

import os
from enum import IntEnum
from typing import NamedTuple

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa, utils
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat


class Instruction(IntEnum):
    """The second byte of a command. `SmartCard` has a method for each."""

    VERIFY = 0x20
    GENERATE = 0x46
    LIST = 0x58
    DECIPHER = 0x62
    SIGN = 0x68
    CHALLENGE = 0x84
    SELECT = 0xA4
    READ = 0xB1
    WRITE = 0xD7
    DELETE = 0xE4


class Status(IntEnum):
    """The last two bytes of a response, from ISO 7816-4."""

    OK = 0x9000
    END_OF_FILE = 0x6282
    WRONG_PIN = 0x63C0  # plus the number of attempts that are left
    MEMORY_FAILURE = 0x6581
    NOT_LOGGED_IN = 0x6982
    PIN_BLOCKED = 0x6983
    NOT_ALLOWED = 0x6985
    UNSUPPORTED_FUNCTION = 0x6A81
    NO_SUCH_FILE = 0x6A82
    FULL = 0x6A84
    NO_SUCH_REFERENCE = 0x6A88
    UNKNOWN_INSTRUCTION = 0x6D00


PIN_ATTEMPTS = 3

_APPLICATION = bytes.fromhex("e82b0601040181c31f0201")
_USER_PIN = 0x81
_DEVICE_CERTIFICATE = 0x2F02
_TOKEN_INFO = 0x2F03
_KEYS = 0xCC00
_ECDSA, _ECDH, _RAW_RSA = 0x70, 0x80, (0x20, 0x21)
_NEED_LOGIN = {
    Instruction.GENERATE,
    Instruction.DECIPHER,
    Instruction.SIGN,
    Instruction.WRITE,
    Instruction.DELETE,
}

# The tags of a card-verifiable certificate (BSI TR-03110), in which the card returns a public key.
_PUBLIC_KEY, _HOLDER, _ISSUER, _SIGNATURE = 0x7F49, 0x5F20, 0x42, 0x5F37
_ALGORITHM, _RSA_BITS, _PRIME, _MODULUS, _POINT = 0x06, 0x02, 0x81, 0x81, 0x86


class Command(NamedTuple):
    instruction: int
    p1: int
    p2: int
    data: bytes
    wanted: int
    """The most bytes that the response may have."""

    @classmethod
    def parse(cls, apdu: bytes) -> Command:
        """Parse a command. Its lengths have one byte each, or two if a zero byte comes first."""
        body, width = apdu[4:], 1
        if len(body) > 1 and body[0] == 0:
            body, width = body[1:], 2
        data = b""
        if len(body) > width:
            end = width + int.from_bytes(body[:width])
            data, body = body[width:end], body[end:]
        return cls(*apdu[1:4], data, int.from_bytes(body) or 256**width)


class Refused(Exception):
    """Ends a command with the status in its argument."""


class SmartCard:
    """A card that has been initialised with a PIN, and has no keys yet."""

    def __init__(self, serial: str, pin: str) -> None:
        self.attempts_left = PIN_ATTEMPTS
        self.is_logged_in = False
        self.refusals: dict[int, int] = {}
        """The status with which the card answers an instruction, instead of carrying it out."""
        self.keys: dict[int, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey] = {}
        self._pin = pin.encode()
        self._selected = 0
        # OpenSC takes the serial number from the certificate's holder, less a five-digit counter.
        ecdsa = bytes.fromhex("04007f00070202020203")
        certificate = _certificate({_ALGORITHM: ecdsa}, f"{serial}00000".encode())
        self._files = {_DEVICE_CERTIFICATE: certificate}

    def set_label(self, label: str) -> None:
        """Store the label as `sc-hsm-tool --label` does, in a PKCS#15 TokenInfo."""
        members = {0x02: b"\0", 0x80: label.encode(), 0x03: b"\x07\0"}  # version, label, flags
        self._files[_TOKEN_INFO] = _encode({0x30: _encode(members)})

    def answer(self, apdu: bytes) -> bytes:
        """Carry out a command, and return the response."""
        command = Command.parse(apdu)
        try:
            data = self._carry_out(command)
        except Refused as refused:
            return refused.args[0].to_bytes(2)
        is_short = command.instruction == Instruction.READ and len(data) < command.wanted
        return data + (Status.END_OF_FILE if is_short else Status.OK).to_bytes(2)

    def _carry_out(self, command: Command) -> bytes:
        if command.instruction not in set(Instruction):
            raise Refused(Status.UNKNOWN_INSTRUCTION)
        instruction = Instruction(command.instruction)
        # A VERIFY without data only asks for the PIN's state, which OpenSC needs to show the card.
        if instruction in self.refusals and command.data:
            raise Refused(self.refusals[instruction])
        if instruction in _NEED_LOGIN and not self.is_logged_in:
            raise Refused(Status.NOT_LOGGED_IN)
        return getattr(self, f"_{instruction.name.lower()}")(command) or b""

    def _verify(self, command: Command) -> None:
        if command.p2 != _USER_PIN:
            raise Refused(Status.NO_SUCH_REFERENCE)
        if not self.attempts_left:
            raise Refused(Status.PIN_BLOCKED)
        if command.data:
            self.is_logged_in = command.data == self._pin
            self.attempts_left = PIN_ATTEMPTS if self.is_logged_in else self.attempts_left - 1
        if not self.is_logged_in:
            raise Refused(Status.WRONG_PIN + self.attempts_left)

    def _challenge(self, command: Command) -> bytes:
        return os.urandom(command.wanted)

    # --- files ----------------------------------------------------------------------------------

    def _select(self, command: Command) -> bytes:
        if command.data == _APPLICATION:
            # Every process selects the application when it starts, which logs the others out.
            self.is_logged_in = False
            options_and_version = bytes([0, 1, 5, 3, 4])
            return _encode({0x6F: _encode({0x82: b"\x78", 0x85: options_and_version})})
        file = int.from_bytes(command.data)
        if file not in self._files:
            raise Refused(Status.NO_SUCH_FILE)
        self._selected = file
        return _encode({0x62: _encode({0x80: len(self._files[file]).to_bytes(2), 0x82: b"\x01"})})

    def _list(self, command: Command) -> bytes:
        device_key = _KEYS
        return b"".join(each.to_bytes(2) for each in (device_key, *self.keys, *self._files))

    def _read(self, command: Command) -> bytes:
        offset = int.from_bytes(_decode(command.data)[0x54])
        return self._files[self._selected][offset : offset + command.wanted]

    def _write(self, command: Command) -> None:
        self._selected = command.p1 * 256 + command.p2 or self._selected
        members = _decode(command.data)
        offset, data = int.from_bytes(members[0x54]), members[0x53]
        content = bytearray(self._files.get(self._selected, b""))
        content[offset : offset + len(data)] = data
        self._files[self._selected] = bytes(content)

    def _delete(self, command: Command) -> None:
        name = int.from_bytes(command.data)
        if name not in self.keys and name not in self._files:
            raise Refused(Status.NO_SUCH_FILE)
        self.keys.pop(name, None)
        self._files.pop(name, None)

    # --- keys -----------------------------------------------------------------------------------

    def _generate(self, command: Command) -> bytes:
        request = _decode(command.data)
        public = _decode(request[_PUBLIC_KEY])
        key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
        if _RSA_BITS in public:
            key = rsa.generate_private_key(65537, int.from_bytes(public.pop(_RSA_BITS)))
            public[_MODULUS] = key.public_key().public_numbers().n.to_bytes(key.key_size // 8)
        elif len(public[_PRIME]) == 32:
            key = ec.generate_private_key(ec.SECP256R1())
            point = key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
            public[_POINT] = point
        else:
            raise Refused(Status.UNSUPPORTED_FUNCTION)
        self.keys[_KEYS + command.p1] = key
        # The device countersigns the new key's certificate request. OpenSC verifies no signature.
        countersignature = _encode({_ISSUER: b"DETEST00001", _SIGNATURE: bytes(64)})
        return _encode({0x67: _certificate(public, request[_HOLDER]) + countersignature})

    def _sign(self, command: Command) -> bytes:
        key = self.keys.get(_KEYS + command.p1)
        if key is None:
            raise Refused(Status.NO_SUCH_REFERENCE)
        if isinstance(key, rsa.RSAPrivateKey) and command.p2 in _RAW_RSA:
            numbers = key.private_numbers()
            result = pow(int.from_bytes(command.data), numbers.d, numbers.public_numbers.n)
            return result.to_bytes(key.key_size // 8)
        if isinstance(key, ec.EllipticCurvePrivateKey) and command.p2 == _ECDSA:
            return key.sign(command.data, ec.ECDSA(utils.Prehashed(hashes.SHA256())))
        if isinstance(key, ec.EllipticCurvePrivateKey) and command.p2 == _ECDH:
            peer = ec.EllipticCurvePublicKey.from_encoded_point(key.curve, command.data)
            # The response is a whole point, of which OpenSC reads only x. So y may be zero.
            return b"\x04" + key.exchange(ec.ECDH(), peer).ljust(64, b"\0")
        raise Refused(Status.UNSUPPORTED_FUNCTION)

    _decipher = _sign  # both instructions name a key in P1, and an algorithm in P2


def _certificate(public: dict[int, bytes], holder: bytes) -> bytes:
    body = {
        0x5F29: b"\0",  # the profile's version
        _ISSUER: b"DETEST00001",
        _PUBLIC_KEY: _encode(dict(sorted(public.items()))),
        _HOLDER: holder,
    }
    return _encode({0x7F21: _encode({0x7F4E: _encode(body), _SIGNATURE: bytes(64)})})


def _encode(members: dict[int, bytes]) -> bytes:
    """Encode each tag and value in BER."""
    encoded = b""
    for tag, value in members.items():
        length = _shortest(len(value))
        if len(value) >= 0x80:
            length = bytes([0x80 + len(length)]) + length
        encoded += _shortest(tag) + length + value
    return encoded


def _shortest(number: int) -> bytes:
    return number.to_bytes(1 if number < 256 else 2)


def _decode(encoded: bytes) -> dict[int, bytes]:
    """The reverse of `_encode`."""
    members = {}
    rest = iter(encoded)
    for tag in rest:
        if tag & 0x1F == 0x1F:
            tag = tag * 256 + next(rest)
        length = next(rest)
        if length >= 0x80:
            length = int.from_bytes([next(rest) for _ in range(length - 0x80)])
        members[tag] = bytes(next(rest) for _ in range(length))
    return members
