"""The limits that several modules of this extension share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq._common.limits import KIB, MIB

MAX_V1_MESSAGE: Final = 1 * MIB
"""Size of one 1.x message as JSON. It is no larger than a batch, so the broker can store it as one.
Because of base64, the message's plain text can have about three quarters of this size.
"""

MAX_V1_TEXT: Final = 764 * KIB
"""Size of a line that `ciphermq sender` sends. In base64, with its id and its sealed key, the line
stays below `MAX_V1_MESSAGE`."""

MAX_V1_BATCH: Final = 20_000
"""Messages in one ``publish_batch``: the largest batch in the published measurements of 1.x."""

MAX_V1_COMMANDS: Final = 1000
"""Commands of one 1.x connection that wait to be run, and separately those that wait for their
reply. With this many waiting for their reply, the server starts no further command. With this many
waiting to be run, it stops reading until some are done. 1.x clients send 100 at a time.
"""
