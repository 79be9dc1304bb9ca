"""The ids of signed messages. A message's nonce follows from its id, so an id covers its text."""

from __future__ import annotations

import hmac
import secrets
from typing import NamedTuple


class Text(NamedTuple):
    """A line of the input or a sample, and the id that its copies for all receivers share."""

    content: bytes
    correlation: str


class TextIds:
    """Derives the id of each text from a secret key, the text's place in its input, and the text.

    A run with the same key repeats the ids, so that duplicates are dropped. Random ids could
    repeat for different texts in two copies of a virtual machine, but these ids can't. So no nonce
    encrypts two texts.
    """

    def __init__(self, key: bytes | None = None) -> None:
        """Use `key`, or else a random key, for an input that can't be read again."""
        self._keyed = hmac.new(key or secrets.token_bytes(32), digestmod="sha256")

    def text(self, place: int, content: bytes) -> Text:
        """Return `content` with its id. `place` is its offset in the input, or its number."""
        mac = self._keyed.copy()
        mac.update(place.to_bytes(8) + content)
        # 1.x uses only 32 bits, with which a collision among ten thousand messages is a real risk.
        return Text(content, mac.hexdigest()[:32])
