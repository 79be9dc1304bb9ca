"""The messages between a supervisor and its workers, and between the two supervisors of a restart.

Each class is one message; `ANSWERS` maps it to the type of its response, None for an empty one.
Class names of messages and all field names are on the wire between versions, so they can't change.
Descriptors are sent beside a message, in the order of its fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from ciphermq.proxy.admission.rates import LimitDecision
from ciphermq.proxy.changes import Change
from ciphermq.proxy.model import Configuration, Listener, SessionAct, VhostAct
from ciphermq.proxy.stats.counts import ProcessUsage, StatTotals


class _Message(msgspec.Struct, frozen=True, tag=True):
    """The class's name is the message's tag."""


# --- to a worker -------------------------------------------------------------------------------


class Begin(_Message, frozen=True, kw_only=True):
    """The first message, which tells a worker what to serve. Its descriptors are those of
    `listeners` in order, followed by that of the session counter if `numbered`."""

    worker: int
    """The worker's index, counted from 0."""
    workers: int
    first_id: int
    """The id of the worker's first session, used only if `numbered` is false. Each further id is
    higher by `workers`. A supervisor of an older version has no shared counter, and sends only this
    field to the workers that it starts after an upgrade.
    """
    configuration: Configuration
    console_level: int
    file_level: int
    """The levels from the command line, which the configuration may override."""
    log_as_json: bool
    listeners: tuple[Listener, ...]
    numbered: bool = False
    audited: bool = False
    """Whether an audit trail is written, so that the worker has to send `Recorded`."""


class Apply(_Message, frozen=True):
    """One change of the configuration, with the sockets of new listeners."""

    change: Change
    listeners: tuple[Listener, ...] = ()


class ListSessions(_Message, frozen=True):
    """Ask for the descriptions of the sessions, ordered by id.

    Only sessions whose names contain `part` are listed, and no more than `most` of them.

    An older process ignores both fields and sends all sessions.
    """

    part: str = ""
    most: int | None = None


class DoSession(_Message, frozen=True):
    """Apply `act` to one session."""

    number: int
    act: SessionAct
    reply: int = 320
    """The reply code of a graceful disconnect. An older process ignores it, and sends 320."""


class DoVhost(_Message, frozen=True):
    """Apply `act` to every session of a vhost."""

    vhost: str
    act: VhostAct


class AskReport(_Message, frozen=True):
    """Ask for the worker's counts."""


class AskHealth(_Message, frozen=True):
    """Ask for the health of the backends."""


class AskSealing(_Message, frozen=True):
    """Ask for the counts of opened and refused messages."""


class AskExpiries(_Message, frozen=True):
    """Ask when the certificate, the CRLs and the key records for sealing expire."""


class SealingExpiry(msgspec.Struct, frozen=True):
    """How long something that sealing needs is still valid."""

    kind: str
    name: str
    remaining_seconds: float
    is_near: bool
    """Whether the worker warns of the expiry in its log."""


class StopAccepting(_Message, frozen=True):
    """Close the listening sockets, because the proxy is being replaced or is stopping."""

    drain_backlog: bool
    """Whether to accept the waiting connections first. False if another process will take them."""


class Drain(_Message, frozen=True):
    """Close all sessions gracefully; the response is how many had to be disconnected by force.

    Sessions may continue for `grace` seconds. The remaining sessions get Close 320 with `reason`,
    spread over `spread` seconds, and are disconnected `close_seconds` after the last Close.
    """

    grace: float = msgspec.field(name="patience")  # the name on the wire
    spread: float
    close_seconds: float
    reason: str


# --- to the supervisor -------------------------------------------------------------------------


class Log(_Message, frozen=True):
    """Lines for the log file and for the console, ready to be written."""

    file: bytes
    console: bytes


class SessionEvent(msgspec.Struct, frozen=True, array_like=True):
    """A session's event for the audit trail."""

    event: str
    by: str
    """The user that the broker accepted; empty if it accepted none."""
    address: str
    details: Mapping[str, str]


class Recorded(_Message, frozen=True):
    """Events for the audit trail."""

    events: tuple[SessionEvent, ...]


class MayOpen(_Message, frozen=True):
    """Ask whether another session of this vhost may open. If so, the supervisor counts the
    session.
    """

    vhost: str


class Closed(_Message, frozen=True):
    """Report the end of a session that the supervisor has counted towards the vhost's limits."""

    vhost: str


class Held(_Message, frozen=True):
    """The worker's number of sessions in each vhost that has a limit. Sent when the limits
    change.
    """

    vhosts: Mapping[str, int]


# --- between the supervisors of a restart ------------------------------------------------------


class TakeOver(_Message, frozen=True):
    """The new process asks for the `HandoverState`. The old process makes no changes until
    `Taken`."""

    version: int


class Taken(_Message, frozen=True):
    """Tell the old process that the new one is serving.

    The old process stops accepting, and drains its sessions. From now on the new process forwards
    the messages that concern all sessions to the old process, as well as to its own workers.
    """


# --- answers -----------------------------------------------------------------------------------


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's counts."""

    tally: StatTotals
    process: ProcessUsage
    spilled: int
    pools: Mapping[int, tuple[int, int]]
    next_id: int
    accepting: bool


class HandoverState(msgspec.Struct, frozen=True, kw_only=True):
    """The state that the old process hands over. The descriptors are the control socket, then one
    for each of `listeners` in order."""

    configuration: Configuration
    listeners: tuple[Listener, ...]
    next_id: int


ToWorker = (
    Begin
    | Apply
    | ListSessions
    | DoSession
    | DoVhost
    | AskReport
    | AskHealth
    | AskSealing
    | AskExpiries
    | StopAccepting
    | Drain
)
ToSupervisor = Log | Recorded | MayOpen | Closed | Held
Steering = Apply | ListSessions | DoSession | DoVhost | Drain
"""Worker messages that a replaced process also receives while it still has sessions."""
ToPredecessor = TakeOver | Taken | Steering

ANSWERS: Final[Mapping[type, Any]] = {
    Begin: None,
    Apply: None,
    ListSessions: list[dict[str, Any]],
    DoSession: bool,
    DoVhost: int,
    AskReport: Report,
    AskHealth: dict[str, dict[str, Any]],
    AskSealing: dict[str, dict[str, dict[str, int]]],
    AskExpiries: list[SealingExpiry],
    StopAccepting: None,
    Drain: int,
    MayOpen: LimitDecision,
    TakeOver: HandoverState,
    Taken: None,
}
