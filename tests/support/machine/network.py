"""Hosts on this machine, whose connections can be cut.

Each host is a network namespace, and this process is the router between them. A cut is a rule of
the router's: it drops the packets from one host to another. So both ends hear nothing, neither an
error nor the end of a connection, as when a switch fails. This process always reaches every host.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from ciphermq.testing.processes import Place

_NAMESPACES: Final = Path("/run/netns")
_LINK: Final = "eth0"
_FORWARDING: Final = Path("/proc/sys/net/ipv4/ip_forward")
_FEW_THREADS: Final = "ERL_ZFLAGS=+S 1:1 +SDcpu 1:1 +SDio 2 +stbt u"
"""For RabbitMQ: several nodes share this machine's processor with other programs."""
_PRIORITY: Final = "100"
"""Of the rules that cut: after the one for this host's own addresses, before the routes."""


class PrivateNetwork:
    """Hosts by name. It is for a process in a network namespace of its own."""

    def __init__(self, names: Sequence[str]) -> None:
        self.places = {name: self._add(name, number) for number, name in enumerate(names, 1)}
        self._cuts: list[tuple[str, str]] = []
        _FORWARDING.write_text("1")

    def _add(self, name: str, number: int) -> Place:
        router, address = f"10.77.{number}.1", f"10.77.{number}.2"
        _ip("netns", "add", name)
        _ip("link", "add", name, "type", "veth", "peer", "name", _LINK, "netns", name)
        _ip("address", "add", f"{router}/24", "dev", name)
        _ip("link", "set", name, "up")
        for words in (
            ("address", "add", f"{address}/24", "dev", _LINK),
            ("link", "set", "lo", "up"),
            ("link", "set", _LINK, "up"),
            ("route", "add", "default", "via", router),
        ):
            _ip("-n", name, *words)
        return Place(address, ("nsenter", f"--net={_NAMESPACES / name}", "env", _FEW_THREADS))

    def cut(self, some: Iterable[str], others: Iterable[str]) -> None:
        """Let nothing pass between `some` hosts and `others`."""
        others = list(others)
        for one in some:
            for other in others:
                for ends in ((one, other), (other, one)):
                    _ip("rule", "add", *self._rule(*ends))
                    self._cuts.append(ends)

    def mend(self) -> None:
        """Let everything pass again."""
        while self._cuts:
            _ip("rule", "delete", *self._rule(*self._cuts.pop()))

    def replace(self, name: str) -> None:
        """Give a host a new kernel's network, which knows none of the earlier connections.

        Cut the host off before you kill its processes, so that no peer hears of their end.
        """
        _ip("link", "delete", name)
        _ip("netns", "delete", name)
        self._add(name, list(self.places).index(name) + 1)

    def _rule(self, source: str, target: str) -> list[str]:
        address = self.places[target].address
        return ["priority", _PRIORITY, "iif", source, "to", address, "blackhole"]


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True)
