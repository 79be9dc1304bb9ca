"""The protocol of ``ciphermq send --json-lines``, and the command's work without an Outbox.

Each input line is a JSON object that describes a message. Each gets one answer line, in order.
"""

from __future__ import annotations

import asyncio
import codecs
import re
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.cli.messages.json_output import Answer, JsonOutput
from ciphermq.errors import BatchTooLarge, CipherMQError, UsageError

if TYPE_CHECKING:
    from ciphermq.cli.messages.input import Input
    from ciphermq.cli.messages.send_run import SendPlan
    from ciphermq.client.client import Client
    from ciphermq.client.sending.sender import Sender

LONGEST_JSON_LINE: Final = 8 * limits.MIB  # limit
"""The longest input line of `send --json-lines`. It holds a payload of 1 MiB with every byte
escaped.
"""

_READ_SIZE: Final = 64 * limits.KIB
"""The lines of one read are stored together, so this size limits how long an answer takes."""

_SURROGATE: Final = re.compile(rb"\\ud[89a-f]", re.IGNORECASE)


class _Members(msgspec.Struct, forbid_unknown_fields=True):
    """An input line. An unknown member is refused, because a misspelt `key` would lose order."""

    payload: str | None = None
    payload_base64: str | None = None
    headers: dict[str, str] | None = None
    content_type: str | None = None
    key: str | int | None = None
    id: str | int | None = None


_decode: Final = msgspec.json.Decoder(_Members).decode


class JsonMessage(NamedTuple):
    """The message of a valid line."""

    payload: bytes
    headers: dict[str, str]
    content_type: str | None
    key: str | None
    callers_id: str | None


ParsedLine = JsonMessage | CipherMQError


def _parse(line: bytes, plan: SendPlan) -> ParsedLine:
    if len(line) > LONGEST_JSON_LINE:
        return BatchTooLarge(
            f"the line has more than {LONGEST_JSON_LINE} bytes: send a large file with --whole"
        )
    try:
        found = _decode(line.removeprefix(codecs.BOM_UTF8))
    except UNDECODABLE as error:
        cause = str(error)
        # msgspec reports a lone surrogate near the line's end as truncated input.
        if "truncated" in cause and _SURROGATE.search(line):
            cause += ", or a text has half of a surrogate pair"
        return UsageError(f'the line must be UTF-8 JSON such as {{"payload": "text"}}: {cause}')
    if (found.payload is None) == (found.payload_base64 is None):
        return UsageError("the line must have either `payload` or `payload_base64`")
    try:
        payload = _payload(found)
    except UNDECODABLE:
        return UsageError("`payload_base64` must be base64 with + and /, padded with =")
    if found.id == "":  # an unset text in Go, which would make all equal messages duplicates
        return UsageError("`id` is empty: give each message its own id, or leave `id` out")
    if plan.outbox is None and (found.key, found.id) != (None, None):
        return UsageError("`key` and `id` need --outbox")
    return JsonMessage(
        payload,
        plan.headers | (found.headers or {}),
        found.content_type or plan.content_type,
        key=None if found.key is None else str(found.key),
        callers_id=None if found.id is None else str(found.id),
    )


def _payload(found: _Members) -> bytes:
    if found.payload_base64 is None:
        return (found.payload or "").encode()
    # Ruby, Perl and the command `base64` break base64 into lines.
    return msgspec.convert("".join(found.payload_base64.split()), bytes)


async def read_messages(source: Input, plan: SendPlan) -> AsyncIterator[list[ParsedLine]]:
    """Yield the lines of each read, as soon as they are complete."""
    rest = bytearray()
    async for chunk in source.chunks(_READ_SIZE):
        first, *others = chunk.split(b"\n")
        if len(rest) <= LONGEST_JSON_LINE:  # a longer line is refused, so its end isn't needed
            rest += first
        if others:
            lines = [bytes(rest), *others[:-1]]
            rest = bytearray(others[-1])
            yield [_parse(line, plan) for line in lines]
    if rest:
        yield [_parse(bytes(rest), plan)]


async def send_json_directly(
    plan: SendPlan, source: Input, client: Client, output: JsonOutput
) -> None:
    """Send each line's message, and answer when the broker has confirmed it."""
    sender = plan.sender(client)
    async for lines in read_messages(source, plan):
        posted = [await _post(sender, line, plan) for line in lines]
        await output.print_answers([await _confirmation(each) for each in posted])


async def _post(
    sender: Sender, line: ParsedLine, plan: SendPlan
) -> asyncio.Future[str] | CipherMQError:
    if isinstance(line, CipherMQError):
        return line
    try:
        return await sender.post(
            line.payload,
            headers=line.headers,
            content_type=line.content_type,
            delay=plan.delay,
            at=plan.at,
        )
    except CipherMQError as error:
        return error


async def _confirmation(posted: asyncio.Future[str] | CipherMQError) -> Answer:
    if isinstance(posted, CipherMQError):
        return posted
    try:
        return {"id": await posted}
    except CipherMQError as error:
        return error
