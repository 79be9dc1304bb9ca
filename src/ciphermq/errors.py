"""Every error this package raises, in one tree.

::

    CipherMQError
    ├── UsageError                     a mistake of the caller: correct the call
    │   ├── LocalProtocolError         this side tried to send what the protocol forbids
    │   └── NotInstalled               a needed package or extension is missing
    ├── ConfigError                    a setting: names file, key, value and what is allowed
    ├── KeyServiceFailed               the command for a secret failed; it may work later
    ├── IdentityError                  certificates and private keys on this machine
    │   ├── IdentityNotFound
    │   ├── IdentityNotWritten         a full or read-only disk; also an OSError
    │   ├── PassphraseError
    │   │   └── SecretDamaged          an encrypted secret that no passphrase opens
    │   ├── CertificateError           expired, not yet valid, wrong usage, wrong name
    │   ├── AuthorityError             the CA's own directory
    │   └── TokenError                 a hardware token: waiting doesn't help
    │       ├── PinError               missing, wrong or locked; not tried again automatically
    │       └── TokenKeyUnclear        the token has no key of that id, or several
    ├── BatchError                     a fault of the batch, which becomes a dead letter
    │   ├── MalformedBatch
    │   │   ├── UnsupportedVersion
    │   │   └── UnsupportedSuite
    │   ├── BatchTooLarge
    │   ├── UntrustedSender            its chain doesn't lead to our CA
    │   │   ├── SenderCertificateNotValid   not valid when the batch was made
    │   │   ├── SenderMayNotSign       its certificate has no signing usage
    │   │   └── SenderRevoked
    │   ├── SenderMismatch             header and certificate have different names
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
    │   ├── OnexNotEnabled             a 1.x message; this identity accepts none
    │   ├── NotSealed                  from RabbitMQ, in the clear, and the queue takes none
    │   ├── RuleNotTaken               from RabbitMQ, sealed under a rule that the queue lacks
    │   ├── SenderNotAllowed           by a client that the receiver doesn't accept
    │   ├── RouteNotAllowed            signed for a route that the receiver doesn't accept
    │   ├── MessageMoved               from RabbitMQ, by another exchange or routing key
    │   └── DuplicateConflict          two contents with one batch id
    ├── ReceiverFault                  a fault of the receiver, which stops; the queue stays
    │   ├── ClockWrong
    │   ├── RevocationListStale
    │   ├── KeyMissing
    │   ├── TokenAway                  removed or silent: operations wait until it is back
    │   ├── AlgorithmNotApproved       FIPS 140 mode excludes it
    │   ├── InboxError
    │   └── Requeue                    a handler raises it when it can't work at the moment
    │       └── PartlyDone             the Inbox has the effects of some of these messages
    ├── KeyRecordError                 a receiver's public key can't be trusted
    │   ├── UnknownReceiver
    │   ├── KeyRecordMalformed
    │   ├── KeyRecordForged            signature or chain is wrong
    │   ├── KeyRecordSwapped           it belongs to another client
    │   ├── KeyRecordExpired
    │   ├── KeyRecordNotYetValid
    │   ├── KeyRecordRolledBack        older than one already seen
    │   ├── KeyRecordRevoked
    │   ├── CertificateKeyChanged      until `ciphermq keys trust`
    │   ├── KeyNotPinned               a 1.x key that no person has confirmed
    │   └── PinnedKeyChanged           a 1.x key other than the confirmed one
    ├── RemoteProtocolError            the peer sent what the protocol forbids
    │   ├── FrameTooLarge
    │   ├── UnknownFrame
    │   ├── MalformedFrame
    │   └── AmqpFault                  an AMQP 0.9.1 peer's; has the reply code for the Close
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
    │   ├── NoConsumer                 nobody consumes, and the request is not to be stored
    │   ├── MessageDropped             a request that is not stored was nacked, or has expired
    │   ├── Unavailable                the broker is stopping, or its journal has failed
    │   └── InternalError
    ├── JournalError                   the broker's journal
    │   ├── JournalDamaged             names file, offset and the command for repair
    │   ├── JournalInUse               another broker has it open
    │   ├── JournalFailed              a write or sync failed: the broker stops
    │   ├── JournalFull                no space left on the device
    │   ├── PayloadDamaged             one payload fails its checksum
    │   └── SegmentDropped             compaction moved the payload: look its place up again
    ├── CatalogError                   public keys and metadata
    ├── ClusterError                   RabbitMQ, when the queues are there: an address, a log-in
    ├── AuditError                     an audit trail that can't be read
    ├── StoreError                     Inbox and Outbox files on a client's machine
    │   ├── OutboxFull                 too many messages lack a receipt; says why
    │   └── StoreNotWritten            a full or read-only disk; also an OSError
    ├── RowForged                      an Outbox's row was changed in its database: not sent
    ├── NoReceipt                      an Outbox has used up a message's attempts
    ├── ReceiptInvalid                 malformed, forged, or not its signer's to give
    ├── TableError                     a hash table in a mapped file
    │   ├── TableFull                  no slot for another key: make a larger one
    │   ├── TableInUse                 another process writes to it
    │   └── TableRefused               not as its writer left it: rebuild it
    ├── ProxyError                     the AMQP proxy
    │   ├── SessionRefused             the proxy refuses or ends a client's session
    │   ├── NoPublishRule              it says who can open a message, which is not sent without it
    │   ├── BadProxyHeader             the required PROXY header is missing or wrong
    │   ├── ListenFailed               a port: in use, not permitted, no such address
    │   ├── ChannelLost                another process of the proxy has ended
    │   ├── HandoverFailed             this process could not replace the running proxy
    │   └── MoveError                  a step of a virtual host's move was refused
    │       ├── MoveRefused            before anything was changed
    │       └── MoveStopped            before it was complete: run it again, or undo it
    ├── AlreadyDone                    the Inbox has the message's effect: skip it
    └── Unfinished                     a command or process ended before everything was done

A message says what happened, to what, and what to do. `code` is the stable, machine-readable
name: it is on the wire for `Refused`, in dead letters for `BatchError`, in ``--json`` for all.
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
    """This side tried to send what the protocol forbids."""


class NotInstalled(UsageError, ImportError):
    """The requested feature needs a package or an extension that is not installed; the message
    names it."""


class ConfigError(CipherMQError):
    """A setting is wrong. The message names the file, the key, the value and what is allowed."""


class KeyServiceFailed(CipherMQError):
    """The command that gets a secret from a key service failed, hung or printed no secret."""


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
    """An encrypted secret is damaged, or of a version that this program doesn't know: no passphrase
    opens it."""


class CertificateError(IdentityError):
    """A certificate is expired, not yet valid, or has the wrong usage or name."""


class AuthorityError(IdentityError):
    """The directory of the certificate authority (CA) is missing, damaged or can't be opened."""


class TokenError(IdentityError):
    """A hardware token or its module refuses a request. Waiting doesn't help."""


class PinError(TokenError):
    """A token's PIN is missing, wrong or locked. It is not tried again automatically."""


class TokenKeyUnclear(TokenError):
    """The token has no key of that id, or several. The message lists its keys."""


# --- faults of a batch: to the dead letters ----------------------------------------------------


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
    """The batch is older than the ids that this Inbox keeps, so it may be a duplicate."""


class BatchExpired(BatchError):
    """The time to live that the sender set for the batch has expired."""


class BatchFromTheFuture(BatchError):
    """The batch's time is further in the future than a difference between clocks can explain."""


class BadSignature(BatchError):
    """The sender's signature does not verify: some byte was changed on the way."""


class WrapRefused(BatchError):
    """The session key can't be decrypted with the key that the batch names."""


class CommitmentMismatch(BatchError):
    """The decrypted session key is not the one that the header commits to."""


class BodyRefused(BatchError):
    """The body can't be decrypted, or its content is not well formed."""


class PayloadIncomplete(BatchError):
    """A large payload's chunks are missing, or are not what its manifest says."""

    code = "payload-incomplete"


class OnexNotEnabled(BatchError):
    """The message is from CipherMQ 1.x, whose senders can't be verified, and this identity accepts
    no such messages.
    """


class NotSealed(BatchError):
    """A message from RabbitMQ is not sealed, but the queue's rule requires a seal."""


class RuleNotTaken(BatchError):
    """A message from RabbitMQ was sealed under a rule whose messages the queue does not take."""


class SenderNotAllowed(BatchError):
    """The sender is not among those that the receiver, or a queue's sealing rule, accepts."""


class RouteNotAllowed(BatchError):
    """The batch was signed for a queue or an exchange that is not among the receiver's routes."""


class MessageMoved(BatchError):
    """A message from RabbitMQ has another exchange or routing key than its sender gave it."""


class DuplicateConflict(BatchError):
    """Two batches have the same id but different contents."""


# --- faults of the receiver: it stops ----------------------------------------------------------


class ReceiverFault(CipherMQError):
    """The receiver can't verify or open batches now: it stops and leaves the queue as it is."""


class ClockWrong(ReceiverFault):
    """This machine's clock can't be right."""


class RevocationListStale(ReceiverFault):
    """The CRL is missing, expired or not signed by our CA."""


class KeyMissing(ReceiverFault):
    """The private key that a batch names is not on this machine."""


class TokenAway(ReceiverFault):
    """A hardware token is unavailable, or does not answer in time. It may be back later."""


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
    """Another receiver has already handled some of a transaction's messages, so the transaction's
    block didn't run. Give each message its own transaction, or let the other messages be delivered
    again.
    """


# --- key records --------------------------------------------------------------------------------


class KeyRecordError(CipherMQError):
    """A receiver's public key can't be trusted, so nothing is sealed to it."""


class UnknownReceiver(KeyRecordError):
    """No client of that name has registered a key."""


class KeyRecordMalformed(KeyRecordError):
    """The bytes are not a key record."""


class KeyRecordForged(KeyRecordError):
    """The record's signature or certificate chain is wrong."""


class KeyRecordSwapped(KeyRecordError):
    """The record is genuine, but belongs to another client than the requested one."""


class KeyRecordExpired(KeyRecordError):
    """The record has expired."""


class KeyRecordNotYetValid(KeyRecordError):
    """The record is not valid yet."""


class KeyRecordRolledBack(KeyRecordError):
    """The record is older than a version that this identity has already seen."""


class KeyRecordRevoked(KeyRecordError):
    """The certificate of the record's owner is on the CRL."""


class CertificateKeyChanged(KeyRecordError):
    """The key in the owner's certificate differs from the one seen first. A person must decide
    whether to trust it.
    """


class KeyNotPinned(KeyRecordError):
    """A key of CipherMQ 1.x that no person has confirmed. Such keys have no signature."""


class PinnedKeyChanged(KeyRecordError):
    """A key of CipherMQ 1.x that is not the one that a person has confirmed."""


# --- the peer and the connection ----------------------------------------------------------------


class RemoteProtocolError(CipherMQError):
    """The peer sent what the protocol forbids."""

    code = "protocol"


class FrameTooLarge(RemoteProtocolError):
    """A frame announces more bytes than its type may have."""


class UnknownFrame(RemoteProtocolError):
    """A frame has a type that this side does not know."""


class MalformedFrame(RemoteProtocolError):
    """A frame's body does not match its type."""


class AmqpFault(RemoteProtocolError):
    """An AMQP 0.9.1 peer broke the protocol. `reply` is the reply code for its Close."""

    def __init__(self, reply: int, message: str) -> None:
        super().__init__(message)
        self.reply = reply


class NotAmqp(AmqpFault):
    """The peer doesn't speak AMQP 0.9.1. It gets our protocol header, and no Close."""


class TransportError(CipherMQError):
    """The connection could not be made, or ended."""


class ConnectFailed(TransportError):
    """The connection was refused, or the server is unreachable. A later attempt may succeed."""


class HostUnknown(ConnectFailed):
    """The server's name has no address: it is probably misspelt."""


class TlsFailed(TransportError):
    """TLS was refused, timed out or met a damaged record; the message says which and why."""

    unfinished = False
    """Whether the peer left during the handshake, as a peer does when it is stopped."""

    temporary = False
    """Whether a later connection may succeed without a change, as after a timeout."""


class ProtocolNotOffered(TransportError):
    """The server does not speak cmq/2."""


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
    """No binding matches. The batch is returned and stored nowhere."""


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

    It is not delivered again. The receiver may have begun to carry it out.
    """


class Unavailable(Refused):
    """The broker is stopping, its journal has failed, or its catalog is unavailable."""


class InternalError(Refused):
    """The broker failed unexpectedly; its log has the reason."""


# --- stores ------------------------------------------------------------------------------------


class JournalError(CipherMQError):
    """The broker's journal can't be used."""


class JournalDamaged(JournalError):
    """The journal has bad bytes before good ones. The message names file, offset and command."""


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


class ClusterError(CipherMQError):
    """The RabbitMQ cluster that holds the queues can't be used.

    The message names the address and the reason.
    """


class AuditError(CipherMQError):
    """An audit trail is missing or can't be read. Damage in a trail is not an error, but a finding
    of `ciphermq audit verify`."""


class StoreError(CipherMQError):
    """An Outbox, or a trust file on a client's machine, can't be read or written."""

    temporary: bool = False
    """Whether PostgreSQL is unavailable or busy, so that the same call may succeed later."""


class OutboxFull(StoreError):
    """An Outbox has reached its limit on messages for one destination that have no receipt yet."""


class StoreNotWritten(StoreError, OSError):
    """The trust file or an Outbox's lock can't be written. `errno` has the cause."""


class RowForged(CipherMQError):
    """A row of an encrypted Outbox doesn't verify. It is moved to `failed`, and never signed."""


class NoReceipt(CipherMQError):
    """A message got no receipt after any of its attempts. It is moved to `failed`."""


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
    """The proxy refuses or ends a client's session with Close(`reply`, message).

    `ending` says how the statistics count the session's end.
    """

    def __init__(
        self, reply: int, message: str, ending: Literal["failed", "limited", "denied"] = "failed"
    ) -> None:
        super().__init__(message)
        self.reply = reply
        self.ending: Literal["failed", "limited", "denied"] = ending


class NoPublishRule(ProxyError):
    """No rule says who can open a message, so the proxy does not send it."""


class BadProxyHeader(ProxyError):
    """A connection doesn't begin with the PROXY header that its listener requires."""


class ListenFailed(ProxyError):
    """A port can't be listened on: it is in use, not permitted, or the address isn't here."""


class ChannelLost(ProxyError):
    """Another process of the proxy has ended."""


class HandoverFailed(ProxyError):
    """This process could not replace the running proxy, which goes on."""


class MoveError(ProxyError):
    """A broker or the proxy refused a step of a virtual host's move."""


class MoveRefused(MoveError):
    """The virtual host can't be moved at the moment. Nothing has been changed."""


class MoveStopped(MoveError):
    """A move ended before it was complete: run it again to go on, or with `--back` to undo it."""


class AlreadyDone(CipherMQError):
    """Another receiver has committed this message's effect. Skip the message: it is acked."""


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
