"""The network between one server and the RabbitMQ nodes, which an event can cut."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from anyio.from_thread import start_blocking_portal

from support.machine.lossy_proxy import LossyProxy


class Link:
    """A proxy for each node, until `stack` ends."""

    def __init__(self, ports: Sequence[int], stack: ExitStack) -> None:
        # In a thread of their own, since some events block the drill's event loop.
        self._portal = stack.enter_context(start_blocking_portal())
        self._proxies = [
            stack.enter_context(self._portal.wrap_async_context_manager(LossyProxy(port)))
            for port in ports
        ]
        self.addresses = ",".join(f"127.0.0.1:{each.port}" for each in self._proxies)

    @contextmanager
    def cut(self) -> Iterator[None]:
        """Reset all connections, and each new one until the block ends."""
        for proxy in self._proxies:
            proxy.open = False
            self._portal.call(proxy.cut)
        try:
            yield
        finally:
            for proxy in self._proxies:
                proxy.open = True
