"""A host name whose loopback addresses a test chooses, without asking a name server."""

from __future__ import annotations

import socket
import threading
from typing import Any

import pytest

from support.waiting import scaled

NAME = "several.invalid"


class Name:
    """The addresses to which `socket.getaddrinfo` resolves a name in this process."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *addresses: str, name: str = NAME) -> None:
        self.addresses = list(addresses)
        """The name's addresses. If there are none, the look-up fails."""
        self.look_ups = 0
        self.answers = threading.Event()
        """Clear this event to make look-ups hang, as with a silent name server."""
        self.answers.set()
        self._name = name
        self._getaddrinfo = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host: Any, *args: Any, **options: Any) -> Any:
        if host not in (self._name, self._name.encode()):
            return self._getaddrinfo(host, *args, **options)
        self.look_ups += 1
        self.answers.wait(scaled(60))
        if not self.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        found = (self._getaddrinfo(address, *args, **options) for address in self.addresses)
        return [entry for entries in found for entry in entries]
