"""A hostile broker answers wrongly, late, twice or not at all, and sends what nobody asked for.

`only_documented_errors_are_raised` and the checkers of `good_behaviour` say what must hold.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq.errors import REFUSALS, CipherMQError
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2.frames import (
    Cancelled,
    Close,
    ConfirmFrame,
    ConfirmKind,
    Consume,
    DeliverFrame,
    Error,
    Frame,
    Hello,
    Ok,
    Ping,
    PublishFrame,
    Reconnect,
    Return,
)
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.features.helpers._tricks import EXTREMES, Tricks, write_unchecked

_CODES: Final = (*sorted(REFUSALS), "", "protocol", "\x1b[2J")
_RESULTS: Final[tuple[Any, ...]] = (
    None,
    True,
    1.5,
    "text",
    b"",
    b"bytes",
    [],
    [1],
    [{}],
    {},
    {"a": 1},
    *EXTREMES,
)
_OF_ANSWERS: Final = ("late-answer", "no-answer", "second-answer", "unknown-number")


class ForgedAnswers(Tricks):
    faults = (
        *_OF_ANSWERS,
        *("error-for-success", "success-for-error", "wrong-result", "wrong-consumer"),
        *("false-return", "false-confirm", "wrong-hello", "unasked-frame"),
    )

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        """Make the requests whose results the client reads, or gives to its application."""

        async def rows() -> None:
            async for _ in client.rows("queues"):
                pass

        receivers = self.world.plan.receivers
        if "wrong-result" not in self.tricks or application.name not in receivers:
            return
        calls: tuple[Callable[[], Awaitable[object]], ...] = (
            *[partial(client.queue_info, client.name)] * 3,
            partial(client.peek, client.name),
            partial(client.trace, ids.message_id(ids.new_batch_id(now_ms()), 0)),
            partial(client.fetch, f"dead.{client.name}/none"),
            client.register_key,
            rows,
        )
        while self.world.busy:
            with suppress(CipherMQError):
                await self.choices.choice(calls)()
            await asyncio.sleep(self.world.plan.seconds / 8)

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, PublishFrame) and self.plays("false-confirm"):
            connection.send_unchanged(ConfirmFrame(ConfirmKind.PUBLISH, frame.seq))
        return super().from_client(connection, frame)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, Hello):
            return (self._hello(frame) if self.plays("wrong-hello") else frame,)
        if self.plays("unasked-frame"):
            self._send_unasked(connection, frame)
        asked = self.question(connection, frame)
        if asked is None and not isinstance(frame, ConfirmFrame | Return):
            return (frame,)
        frame = self._untrue(frame, asked)
        match self.plays(*_OF_ANSWERS):
            case "late-answer":  # on both sides of the clients' timeouts
                return self.later(connection, frame, self.choices.choice((0.01, 0.4, 2.5, 5.5)))
            case "no-answer":
                return ()
            case "second-answer":
                connection.send_unchanged(frame)
                write_unchecked(connection, self.choices.choice((frame, self._opposite(frame))))
                return ()
            case "unknown-number":
                write_unchecked(connection, self._renumbered(frame))
        return (frame,)

    def _untrue(self, frame: Frame, asked: Frame | None) -> Frame:
        pick = self.choices.choice
        if isinstance(frame, Ok):
            match self.plays("error-for-success", "wrong-result"):
                case "error-for-success":
                    return self._opposite(frame)
                case "wrong-result":
                    return replace(frame, result=self._other_than(frame.result))
            if isinstance(asked, Consume) and self.plays("wrong-consumer"):
                name = pick(("result", "ack_timeout_ms", "ack_timeout_ms", "max_tries"))
                return replace(frame, **{name: pick(EXTREMES)})
        elif isinstance(frame, Error | Return):
            return self._opposite(frame) if self.plays("success-for-error") else frame
        elif isinstance(frame, ConfirmFrame) and frame.kind is ConfirmKind.PUBLISH:
            return self._opposite(frame) if self.plays("false-return") else frame
        return frame

    def _opposite(self, frame: Frame) -> Frame:
        code = self.choices.choice(_CODES)
        match frame:
            case Ok():
                return Error(request=frame.request, code=code, message="hostile")
            case Error():
                return Ok(request=frame.request, result=self.choices.choice((None, 7, b"")))
            case Return():
                return ConfirmFrame(ConfirmKind.PUBLISH, frame.seq)
            case ConfirmFrame():
                return Return(seq=frame.number, code=code, message="hostile")
        return frame

    def _other_than(self, result: Any) -> Any:
        """A value of any type, or `result` with one member missing or changed."""
        if isinstance(result, list) and result and self.chance(0.8):
            return [self._other_than(result[0]), *result[1:]]
        if isinstance(result, dict) and result and self.chance(0.8):
            name = self.choices.choice(list(result)[:4])
            rest = {key: value for key, value in result.items() if key != name}
            return self.choices.choice((rest, {**rest, name: self._other_than(None)}))
        return self.choices.choice(_RESULTS)

    def _renumbered(self, frame: Frame) -> Frame:
        name = next(each for each in ("request", "seq", "number") if hasattr(frame, each))
        number = getattr(frame, name)
        return replace(frame, **{name: self.choices.choice((0, number - 1, number + 1, 2**63))})

    def _hello(self, frame: Hello) -> Hello:
        numbers = ("heartbeat_ms", "max_plaintext", "max_publish_window", "max_payload")
        values: dict[str, tuple[Any, ...]] = {
            **dict.fromkeys((*numbers, "version", "now_ms", "crl_number"), EXTREMES),
            "guarantees": ({}, dict.fromkeys(frame.guarantees, False)),
            "client": ("", "admin", "\x1b[2J"),
            "takes_crls": ({}, dict.fromkeys(frame.takes_crls, -1)),
            "software": ("", "ciphermq/2.1.0"),
            "store_id": ("", "another", "\x1b[2J" * 1000),
            "awaits_records": (True,),
        }
        name = self.choices.choice(list(values))
        return replace(frame, **{name: self.choices.choice(values[name])})

    def _send_unasked(self, connection: TappedConnection, beside: Frame) -> None:
        pick = self.choices.choice
        code = pick(_CODES)
        consumer = beside.consumer if isinstance(beside, DeliverFrame) else pick(EXTREMES)
        frames = (
            *(Reconnect(), Reconnect(), Ping(request=pick(EXTREMES)), Error(code=code)),
            *(Cancelled(consumer=consumer, code=code), Close(code=pick(("", code))), Hello()),
        )
        write_unchecked(connection, pick(frames))
