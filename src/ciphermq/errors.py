"""Every error this package raises, in one tree.

::

    CipherMQError
    ├── UsageError                     a mistake of the caller: correct the call
    │   ├── LocalProtocolError         this side tried to send what the protocol forbids
    │   └── NotInstalled               a needed package or extension is missing
    ├── ConfigError                    a setting is wrong; the message says what is allowed
    ├── KeyServiceFailed               the command that fetches a secret failed; retry later
    ├── IdentityError                  a certificate or private key on this machine is unusable
    │   ├── IdentityNotFound
    │   ├── IdentityNotWritten         a full or read-only disk; also an OSError
    │   ├── PassphraseError
    │   │   └── SecretDamaged          an encrypted secret that no passphrase opens
    │   ├── CertificateError           expired, not yet valid, wrong usage, wrong name
    │   ├── AuthorityError             the CA's directory is missing or damaged
    │   └── TokenError                 a hardware token refuses, and waiting doesn't help
    │       ├── PinError               missing, wrong or locked; not tried again automatically
    │       └── TokenKeyUnclear        the token has no key of that id, or several
    ├── BatchError                     a fault of the batch, which becomes a dead letter
    │   ├── MalformedBatch
    │   │   ├── UnsupportedVersion
    │   │   └── UnsupportedSuite
    │   ├── BatchTooLarge
    │   ├── UntrustedSender            the sender's certificate doesn't lead to our CA
    │   │   ├── SenderCertificateNotValid   not valid when the batch was made
    │   │   ├── SenderMayNotSign       its certificate has no signing usage
    │   │   └── SenderRevoked
    │   ├── SenderMismatch             header and certificate name different senders
    │   ├── NotForThisReceiver
    │   ├── UnknownKey                 names a key that this receiver never had
    │   ├── BatchTooOld
    │   ├── BatchExpired
    │   ├── BatchFromTheFuture
    │   ├── BadSignature
    │   ├── WrapRefused                the session key can't be decrypted
    │   ├── CommitmentMismatch         the header commits to another session key
    │   ├── BodyRefused                the body can't be decrypted
    │   ├── PayloadIncomplete          a chunk is missing, or doesn't match the manifest
    │   ├── OnexNotEnabled             a 1.x message, which this identity doesn't accept
    │   ├── NotSealed                  a RabbitMQ message is not encrypted, but must be
    │   ├── RuleNotTaken               a RabbitMQ message was sealed under the wrong rule
    │   ├── SenderNotAllowed           sent by a client that the receiver doesn't accept
    │   ├── RouteNotAllowed            signed for a route that the receiver doesn't accept
    │   ├── MessageMoved               a RabbitMQ message came by a route that wasn't signed
    │   └── DuplicateConflict          two different batches have the same id
    ├── ReceiverFault                  a fault of the receiver; the messages stay queued
    │   ├── ClockWrong
    │   ├── RevocationListStale
    │   ├── KeyMissing
    │   ├── TokenAway                  a hardware token is removed, or doesn't answer
    │   ├── AlgorithmNotApproved       FIPS 140 mode excludes the algorithm
    │   ├── InboxError
    │   └── Requeue                    a handler raises it when it can't work at the moment
    │       └── PartlyDone             some of a transaction's messages are handled already
    ├── KeyRecordError                 a receiver's public key can't be trusted
    │   ├── UnknownReceiver
    │   ├── KeyRecordMalformed
    │   ├── KeyRecordForged            signature or chain is wrong
    │   ├── KeyRecordSwapped           it belongs to another client
    │   ├── KeyRecordExpired
    │   ├── KeyRecordNotYetValid
    │   ├── KeyRecordRolledBack        older than one already seen
    │   ├── KeyRecordRevoked
    │   ├── CertificateKeyChanged      refused until a person runs `ciphermq keys trust`
    │   ├── KeyNotPinned               a 1.x key that no person has confirmed
    │   └── PinnedKeyChanged           a 1.x key other than the confirmed one
    ├── RemoteProtocolError            the peer sent what the protocol forbids
    │   ├── FrameTooLarge
    │   ├── UnknownFrame
    │   ├── MalformedFrame
    │   └── AmqpFault                  an AMQP 0.9.1 peer broke the protocol
    │       └── NotAmqp                another protocol, or another version
    ├── TransportError                 the connection failed
    │   ├── ConnectFailed              refused, unreachable
    │   │   └── HostUnknown            the name has no address
    │   ├── TlsFailed                  wrong CA, expired, no certificate, not TLS
    │   ├── ProtocolNotOffered         the server doesn't speak cmq/2
    │   ├── ConnectionLost
    │   └── WaitTimeout                names what the wait was for
    ├── Refused                        the broker refused a request; has a code in the protocol
    │   ├── AccessRefused
    │   ├── NotFound
    │   ├── PreconditionFailed
    │   ├── Unroutable
    │   ├── QueueFull
    │   ├── NoSpace
    │   ├── AfterRefusal
    │   ├── ConflictingDuplicate
    │   ├── ResourceLimit
    │   ├── BadRequest
    │   ├── Superseded                 a newer consumer of that name replaced this one
    │   ├── NoConsumer                 nobody consumes the queue of a non-durable request
    │   ├── MessageDropped             a non-durable request was nacked, or has expired
    │   ├── Unavailable                the broker is stopping, or its journal has failed
    │   └── InternalError
    ├── JournalError                   the broker's journal can't be used
    │   ├── JournalDamaged             names file, offset and the command for repair
    │   ├── JournalInUse               another broker has it open
    │   ├── JournalFailed              a write or sync failed: the broker stops
    │   ├── JournalFull                no space left on the device
    │   ├── PayloadDamaged             one payload fails its checksum
    │   └── SegmentDropped             compaction moved the payload: look it up again
    ├── CatalogError                   the broker's database of keys and metadata failed
    ├── ClusterError                   the RabbitMQ cluster with the queues can't be used
    ├── AuditError                     an audit trail that can't be read
    ├── StoreError                     an Outbox, trust file or other stored file is unusable
    │   ├── OutboxFull                 too many messages lack a receipt; says why
    │   └── StoreNotWritten            a full or read-only disk; also an OSError
    ├── RowForged                      an Outbox's row was tampered with, and is not sent
    ├── NoReceipt                      an Outbox has used up a message's attempts
    ├── ReceiptInvalid                 malformed, forged, or signed by the wrong client
    ├── TableError                     a hash table in a mapped file can't be used
    │   ├── TableFull                  no slot for another key: make a larger one
    │   ├── TableInUse                 another process writes to it
    │   └── TableRefused               not closed cleanly, or changed since: rebuild it
    ├── ProxyError                     the AMQP proxy could not do something
    │   ├── SessionRefused             the proxy refuses or ends a client's session
    │   ├── NoPublishRule              no rule says for whom to encrypt a message
    │   ├── BadProxyHeader             the required PROXY header is missing or wrong
    │   ├── ListenFailed               a port is in use or forbidden, or the address is wrong
    │   ├── ChannelLost                another process of the proxy has ended
    │   ├── HandoverFailed             this process could not replace the running proxy
    │   └── MoveError                  a step of a virtual host's move was refused
    │       ├── MoveRefused            before anything was changed
    │       └── MoveStopped            before it was complete: run it again, or undo it
    ├── AlreadyDone                    the Inbox has the message as done already: skip it
    └── Unfinished                     a command or process ended before everything was done

A message says what happened, to what, and what to do. Each error also has a `code`, its stable,
machine-readable name. The broker sends the code of a `Refused`, a dead letter stores the code of a
`BatchError`, and commands print the code of any error with ``--json``.
"""

from __future__ import annotations

import re
from typing import ClassVar, Literal


class CipherMQError(Exception):
    """The base class of CipherMQ's errors."""

    code: ClassVar[str] = "error"
    """The error's machine-readable name. By default it is derived from the class name:
    ``QueueFull`` has ``queue-full``.
    """

    def __init_subclass__(cls) -> None:
        if "code" not in cls.__dict__:
            words = re.findall("[A-Z][a-z]*", cls.__name__.removesuffix("Error"))
            cls.code = "-".join(words).lower()


# --- the caller's own mistakes ---------------------------------------------------------------


class UsageError(CipherMQError):
    """The call is wrong, whatever the state of the system. The caller has to correct it."""

    code = "usage"


class LocalProtocolError(UsageError):
    """This program tried to send data that violates the protocol."""


class NotInstalled(UsageError, ImportError):
    """A feature needs a missing package or extension, or Linux. The message says which."""


class ConfigError(CipherMQError):
    """A setting is wrong. The message names the file, the key, the value and what is allowed."""


class KeyServiceFailed(CipherMQError):
    """The command that gets a secret from a key service failed, hung or printed no secret.

    A later attempt may succeed.
    """


# --- certificates and keys on this machine -----------------------------------------------------


class IdentityError(CipherMQError):
    """A certificate or private key on this machine is unusable."""


class IdentityNotFound(IdentityError):
    """There is no identity with that name or at that path."""


class IdentityNotWritten(IdentityError, OSError):
    """A key or a group's record can't be written, as on a full disk. `errno` has the cause."""


class PassphraseError(IdentityError):
    """A passphrase is missing or wrong."""


class SecretDamaged(PassphraseError):
    """No passphrase can decrypt a stored secret, because it is damaged or has an unknown format."""


class CertificateError(IdentityError):
    """A certificate is expired, not yet valid, or has the wrong usage or name."""


class AuthorityError(IdentityError):
    """The directory of the certificate authority (CA) is missing, damaged or can't be opened."""


class TokenError(IdentityError):
    """A hardware token or its module refuses a request. Waiting doesn't help."""


class PinError(TokenError):
    """A token's PIN is missing, wrong or locked. It is not tried again automatically."""


class TokenKeyUnclear(TokenError):
    """A hardware token has no key with the requested id, or several. The message lists its keys."""


# --- faults of a batch, which becomes a dead letter --------------------------------------------


class BatchError(CipherMQError):
    """The batch itself is at fault: it is dead-lettered with this reason."""


class MalformedBatch(BatchError):
    """The bytes are not a sealed batch."""


class UnsupportedVersion(MalformedBatch):
    """The batch has a format version that this program does not know."""


class UnsupportedSuite(MalformedBatch):
    """The batch uses a cryptographic suite that this program does not know."""


class BatchTooLarge(BatchError):
    """The batch exceeds a limit, which the message names."""


class UntrustedSender(BatchError):
    """The sender's certificate chain does not lead to our CA."""


class SenderCertificateNotValid(UntrustedSender):
    """The sender's certificate was not valid when the batch was made."""


class SenderMayNotSign(UntrustedSender):
    """The sender's certificate lacks CipherMQ's signing usage."""


class SenderRevoked(UntrustedSender):
    """The sender's certificate is on the CRL."""


class SenderMismatch(BatchError):
    """The batch's header and its certificate name different senders."""


class NotForThisReceiver(BatchError):
    """This receiver is not among the batch's receivers."""


class UnknownKey(BatchError):
    """The batch names a key that this receiver never had."""


class BatchTooOld(BatchError):
    """The batch is too old for the receiver to tell whether it is a duplicate or a replay."""


class BatchExpired(BatchError):
    """The time to live that the sender set for the batch has expired."""


class BatchFromTheFuture(BatchError):
    """The batch's time is further in the future than a difference between clocks can explain."""

    may_open_later: bool = False
    """Whether a sealed AMQP message belongs in its queue, because this clock may be the wrong one.

    Only `AmqpOpener.open` sets this. The consumer should then stop, and not reject the message.
    """


class BadSignature(BatchError):
    """The sender's signature does not verify: some byte was changed on the way."""


class WrapRefused(BatchError):
    """The batch's session key can't be decrypted with the receiver's key that the batch names."""


class CommitmentMismatch(BatchError):
    """The session key that this receiver decrypted is not the key that the batch is sealed with."""


class BodyRefused(BatchError):
    """The body can't be decrypted, or its content is not well formed."""


class PayloadIncomplete(BatchError):
    """A large payload is sent in chunks, and some are missing or don't match the signed hash."""

    code = "payload-incomplete"


class OnexNotEnabled(BatchError):
    """The message is from CipherMQ 1.x, and this identity doesn't accept such messages.

    The sender of a 1.x message can't be verified.
    """


class NotSealed(BatchError):
    """A message from RabbitMQ is not encrypted, but its queue accepts only encrypted messages."""


class RuleNotTaken(BatchError):
    """A message from RabbitMQ was encrypted under a sealing rule that its queue doesn't accept."""


class SenderNotAllowed(BatchError):
    """The sender is not among those that the receiver, or a queue's sealing rule, accepts."""


class RouteNotAllowed(BatchError):
    """The sender addressed the batch to a queue or an exchange that the receiver doesn't accept."""


class MessageMoved(BatchError):
    """A message from RabbitMQ came by an exchange, routing key or queue that wasn't signed."""


class DuplicateConflict(BatchError):
    """Two batches have the same id but different contents."""


# --- faults of the receiver, which leave the messages in their queue ---------------------------


class ReceiverFault(CipherMQError):
    """The receiver can't verify or open batches now: it stops and leaves the queue as it is."""


class ClockWrong(ReceiverFault):
    """This machine's clock can't be right."""


class RevocationListStale(ReceiverFault):
    """The CRL is missing, expired or not signed by our CA."""


class KeyMissing(ReceiverFault):
    """The private key that a batch names is not on this machine."""


class TokenAway(ReceiverFault):
    """A hardware token is unavailable, or does not answer in time. A later attempt may succeed."""


class AlgorithmNotApproved(ReceiverFault):
    """FIPS 140 mode excludes an algorithm that a key, a file or a message needs."""


class InboxError(ReceiverFault):
    """The Inbox can't be read or written."""

    temporary: bool = False
    """Whether PostgreSQL is unavailable or busy, so that the same call may succeed later."""


class Requeue(ReceiverFault):
    """A handler raises this when it can't work at the moment. The message is delivered again, and
    no delivery attempt is counted."""


class PartlyDone(Requeue):
    """Some of a transaction's messages are already done, or are in the transaction twice.

    The transaction's block therefore didn't run. Give each message its own transaction, or let the
    remaining messages be delivered again.
    """


# --- key records --------------------------------------------------------------------------------


class KeyRecordError(CipherMQError):
    """A receiver's public key can't be trusted, so nothing is sealed to it."""


class UnknownReceiver(KeyRecordError):
    """No client of that name has registered a key."""


class KeyRecordMalformed(KeyRecordError):
    """The bytes are not a key record."""


class KeyRecordForged(KeyRecordError):
    """The key record's signature or certificate chain is wrong."""


class KeyRecordSwapped(KeyRecordError):
    """The key record is genuine, but it doesn't belong to the client whose key was requested."""


class KeyRecordExpired(KeyRecordError):
    """The key record has expired."""


class KeyRecordNotYetValid(KeyRecordError):
    """The key record is not valid yet."""


class KeyRecordRolledBack(KeyRecordError):
    """The key record is older than a version that this identity has already seen."""


class KeyRecordRevoked(KeyRecordError):
    """The certificate of the client that owns the key record is on the CRL."""


class CertificateKeyChanged(KeyRecordError):
    """A client's certificate has a different key from the one that this identity saw first.

    A person must decide whether to trust the new key, and then run `ciphermq keys trust`.
    """


class KeyNotPinned(KeyRecordError):
    """A CipherMQ 1.x key has no signature, so a person must confirm it, and nobody has."""


class PinnedKeyChanged(KeyRecordError):
    """A client's CipherMQ 1.x key differs from the key that a person has confirmed for it."""


# --- the peer and the connection ----------------------------------------------------------------


class RemoteProtocolError(CipherMQError):
    """The peer violated the protocol."""

    code = "protocol"


class FrameTooLarge(RemoteProtocolError):
    """A frame announces more bytes than its type may have."""


class UnknownFrame(RemoteProtocolError):
    """A frame has a type that this side does not know."""


class MalformedFrame(RemoteProtocolError):
    """A frame's body does not match its type."""


class AmqpFault(RemoteProtocolError):
    """An AMQP 0.9.1 peer broke the protocol. `reply` is the code for closing its connection."""

    def __init__(self, reply: int, message: str) -> None:
        super().__init__(message)
        self.reply = reply


class NotAmqp(AmqpFault):
    """The peer doesn't speak AMQP 0.9.1. It is sent our protocol header instead of a Close."""


class TransportError(CipherMQError):
    """The connection could not be made, or ended."""


class ConnectFailed(TransportError):
    """The connection was refused, or the server is unreachable. A later attempt may succeed."""


class HostUnknown(ConnectFailed):
    """The server's name has no address: it is probably misspelt."""


class TlsFailed(TransportError):
    """TLS was refused, timed out or met a damaged record; the message says which and why."""

    unfinished = False
    """Whether the peer disconnected during the handshake, for example because it was stopped."""

    temporary = False
    """Whether a later connection may succeed with the same settings, as after a timeout."""


class ProtocolNotOffered(TransportError):
    """The server does not speak cmq/2, or runs a release that is too old for this client."""


class ConnectionLost(TransportError):
    """The connection ended before the answer came."""


class WaitTimeout(TransportError):
    """A wait reached its limit; the message names what was waited for and how long."""

    code = "timeout"


# --- the broker's refusals ----------------------------------------------------------------------


class Refused(CipherMQError):
    """The broker refused a request."""

    maybe_stored: bool = False
    """Whether the refused batch may have been stored anyway, for example by a cluster that didn't
    confirm it.
    """


class AccessRefused(Refused):
    """This client lacks the permission for the request."""


class NotFound(Refused):
    """There is no queue, exchange, message or client of that name."""


class PreconditionFailed(Refused):
    """The queue or exchange exists with other properties, is not empty, or is in use."""


class Unroutable(Refused):
    """No binding of the exchange matches the routing key. The batch is not stored."""


class QueueFull(Refused):
    """One of the queues for this batch is full. The batch is stored in none of them."""


class NoSpace(Refused):
    """The broker's disk is full. Nothing was stored."""


class AfterRefusal(Refused):
    """An earlier publish on this connection was refused, and this one must not overtake it."""


class ConflictingDuplicate(Refused):
    """The broker already has a batch with that id, but with different bytes."""


class ResourceLimit(Refused):
    """The request exceeds one of the broker's limits, which the message names."""


class BadRequest(Refused):
    """The request is invalid; the message says what is allowed."""


class Superseded(Refused):
    """A newer consumer with the same client and name has replaced this one."""


class NoConsumer(Refused):
    """Nobody consumes the queue of a request with `durable=False`. It was not delivered."""


class MessageDropped(Refused):
    """A request with `durable=False` has expired, or its receiver didn't ack it.

    The request is not delivered again, but the receiver may have begun to carry it out.
    """


class Unavailable(Refused):
    """The broker is stopping, its journal has failed, or its catalog is unavailable."""


class InternalError(Refused):
    """The broker failed unexpectedly; its log has the reason."""


# --- stores ------------------------------------------------------------------------------------


class JournalError(CipherMQError):
    """The broker's journal can't be used."""


class JournalDamaged(JournalError):
    """The journal is damaged before its end, so the damage is not just an interrupted write.

    The message names the file, the offset and the command for repair.
    """


class JournalInUse(JournalError):
    """Another broker has this directory open."""


class JournalFailed(JournalError):
    """A write or a sync failed; nothing after it is confirmed and the broker stops."""


class JournalFull(JournalError):
    """No space left on the device."""


class PayloadDamaged(JournalError):
    """One stored payload fails its checksum."""


class SegmentDropped(JournalError):
    """Compaction has moved this payload, so its location must be looked up again."""


class CatalogError(CipherMQError):
    """The catalog of public keys and metadata can't be read or written."""

    is_outage: bool = False
    """Whether PostgreSQL is down or not ready, so that waiting may help."""
    is_undecryptable: bool = False
    """Whether the catalog has a client's key but can't decrypt it. A new registration helps."""


class ClusterError(CipherMQError):
    """The RabbitMQ cluster that holds the queues can't be used.

    The message names the address and the reason.
    """

    is_outage: bool = False
    """Whether no node could be reached, so that waiting may help."""


class AuditError(CipherMQError):
    """An audit trail is missing or can't be read. Damage in a trail is not an error, but a finding
    of `ciphermq audit verify`."""


class StoreError(CipherMQError):
    """Stored data, such as an Outbox, a trust file, an output file or a backup, can't be used."""

    temporary: bool = False
    """Whether PostgreSQL is unavailable or busy, so that the same call may succeed later."""


class OutboxFull(StoreError):
    """An Outbox has reached its limit on messages for one destination that have no receipt yet."""


class StoreNotWritten(StoreError, OSError):
    """A client's file of trusted keys or an Outbox's lock can't be written. `errno` says why."""


class RowForged(CipherMQError):
    """A row of an encrypted Outbox was changed in the database.

    Its messages are not signed or sent, and are moved to the Outbox's failed messages.
    """


class NoReceipt(CipherMQError):
    """An Outbox has sent a message as often as allowed and got no receipt, so the message fails."""


class ReceiptInvalid(CipherMQError):
    """A receipt is malformed or forged, or its signer is not entitled to confirm the message."""


class TableError(CipherMQError):
    """A hash table in a mapped file can't be used."""


class TableFull(TableError):
    """The table has no slot for another key: its owner has to create a larger one."""


class TableInUse(TableError):
    """Another process writes to the table."""


class TableRefused(TableError):
    """The table was not closed cleanly or was changed since: its owner has to rebuild it."""


class ProxyError(CipherMQError):
    """The AMQP proxy could not do something."""


class SessionRefused(ProxyError):
    """The proxy refuses or ends a client's session, with an AMQP Close of the code `reply`.

    `ending` says how the statistics count the session's end.
    """

    def __init__(
        self, reply: int, message: str, ending: Literal["failed", "limited", "denied"] = "failed"
    ) -> None:
        super().__init__(message)
        self.reply = reply
        self.ending: Literal["failed", "limited", "denied"] = ending


class NoPublishRule(ProxyError):
    """No sealing rule says for whom to encrypt a message, so the proxy does not send it."""


class BadProxyHeader(ProxyError):
    """A connection doesn't begin with the PROXY header that its listener requires."""


class ListenFailed(ProxyError):
    """Listening failed: the port is in use or forbidden, or this machine lacks the address."""


class ChannelLost(ProxyError):
    """Another process of the proxy has ended."""


class HandoverFailed(ProxyError):
    """This process could not take over from the running proxy, so that proxy keeps running."""


class MoveError(ProxyError):
    """A broker or the proxy refused a step in moving a virtual host to another broker."""


class MoveRefused(MoveError):
    """The virtual host can't be moved at the moment. Nothing has been changed."""


class MoveStopped(MoveError):
    """A virtual host's move stopped halfway: run it again to finish, or with `--back` to undo."""


class AlreadyDone(CipherMQError):
    """The Inbox has already recorded this message as done. Skip the message: it is acked."""


class Unfinished(CipherMQError):
    """A command or process ended before everything was done."""


def _walk(cls: type[Refused]) -> list[type[Refused]]:
    return [cls] + [found for sub in cls.__subclasses__() for found in _walk(sub)]


REFUSALS: dict[str, type[Refused]] = {cls.code: cls for cls in _walk(Refused)}
"""The exception class for each refusal code that a broker can send."""


def refusal(code: str, message: str) -> Refused:
    """Make the exception for a refusal that the broker has sent.

    Args:
        code: The refusal's code.
        message: Its text. Control characters are escaped.

    Returns:
        An instance of the class with that code, or of `Refused` for an unknown code.
    """
    # This repeats `_common.escaping.printable`, which the lowest layer of the package can't import.
    escaped = "".join(each if each.isprintable() else repr(each)[1:-1] for each in message)
    return REFUSALS.get(code, Refused)(escaped)
