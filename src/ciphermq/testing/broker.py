"""`TemporaryBroker`, a real broker that runs for the duration of a test."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from ciphermq._common import arguments
from ciphermq._common.process.threads import in_thread
from ciphermq.errors import UsageError

# With our pytest plug-in enabled, every test run imports this module. To keep that import quick,
# the modules below are imported only when a broker is used.
if TYPE_CHECKING:
    from ciphermq import sync
    from ciphermq._common.quantities import Seconds
    from ciphermq.client.connecting import ConnectContext
    from ciphermq.service.service import Service
    from ciphermq.testing.dead_letters import DeadLetterWatch
    from ciphermq.testing.deployment import InProcessDeployment
    from ciphermq.testing.open_transactions import OpenTransactions
    from ciphermq.testing.services import ServiceThread


class TemporaryBroker:
    """A real broker with a CA of its own, for the duration of a `with` or `async with` block.

    The broker listens on a free loopback port, with mutual TLS, a journal and the default access
    rules. It runs in a thread of this process, so clients in any event loop, thread or process can
    use it. It ignores the `CIPHERMQ_` environment variables and leaves logging as it is. At the end
    of the block it stops, and its directory is deleted.

    The methods are not coroutines. They block, but never wait for one of the test's clients, so
    they may be called from async code and from any thread. They raise `UsageError` outside of the
    block.

    An identity exists only once the test has named it. Each broker has its own CA, so a service
    doesn't send the messages that an earlier test has left in its database.

    Args:
        settings: The sections `access`, `delivery` and `limits` of the broker's configuration,
            such as `{"access": {"default_exchange": "closed"}}`.

    Raises:
        ConfigError: On entering the block, if a section, key or value of `settings` is invalid.
        UsageError: On entering the block a second time.
    """

    def __init__(self, *, settings: Mapping[str, Mapping[str, Any]] | None = None) -> None:
        self._settings = settings or {}
        self._lock = threading.RLock()
        self._deployment: InProcessDeployment | None = None
        self._closed = False
        # Keep strong references to the clients, so that we can close them before we delete the
        # broker's directory. Otherwise a client that the test has dropped would close in the
        # background, and could write to its identity's files during the deletion.
        self._sync_clients: list[sync.Client] = []
        self._services: list[ServiceThread] = []
        self._dead_letters: DeadLetterWatch | None = None
        self._transactions: OpenTransactions | None = None

    @property
    def url(self) -> str:
        """The broker's address, `cmq://127.0.0.1:PORT`. A restart doesn't change it."""
        return self._opened.url

    def identity(self, name: str) -> Path:
        """Return the directory of the identity `name`, creating the identity at the first call.

        The identity's key is registered and its inbox queue exists, so others can send to it at
        once. If the broker is stopped, the key is registered at the next `start`.

        Args:
            name: The client id. `"admin"` is the administrator.

        Returns:
            The identity's directory, for `ciphermq.connect(identity=...)`. The identity has the
            broker's URL and no passphrase.

        Raises:
            UsageError: `name` is not a valid client id.
        """
        with self._lock:
            return self._opened.identity(name)

    def environment(self, name: str) -> dict[str, str]:
        """Return the environment variables that point an application or a command at this broker.

        Args:
            name: The identity to use, which is created if it doesn't exist.

        Returns:
            `CIPHERMQ_URL`, `CIPHERMQ_IDENTITY`, and `CIPHERMQ_HOME`, under which every identity of
            this broker is found by its name.

        Raises:
            UsageError: `name` is not a valid client id.
        """
        return {
            "CIPHERMQ_URL": self.url,
            "CIPHERMQ_IDENTITY": str(self.identity(name)),
            "CIPHERMQ_HOME": str(self._opened.home),
        }

    def connect(self, name: str, **options: Any) -> ConnectContext:
        """Connect an async client to this broker.

        Args:
            name: The identity to use, which is created if it doesn't exist.
            **options: Further arguments of `ciphermq.connect`.

        Returns:
            What `ciphermq.connect` returns: use it with `async with`.

        Raises:
            UsageError: `name` is not a valid client id.
        """
        from ciphermq.client.connecting import connect

        return connect(self.url, identity=self.identity(name), **options)

    def connect_sync(self, name: str, **options: Any) -> sync.Client:
        """Connect a blocking client to this broker.

        Args:
            name: The identity to use, which is created if it doesn't exist.
            **options: Further arguments of `ciphermq.sync.connect`.

        Returns:
            A connected client. If it is still open at the end of the broker's block, it is closed.

        Raises:
            UsageError: `name` is not a valid client id.
            ConnectFailed: The broker is stopped.
        """
        from ciphermq import sync

        client = sync.connect(self.url, identity=self.identity(name), **options)
        with self._lock:
            self._sync_clients.append(client)
        return client

    def run(self, service: Service, *, database: object, timeout: Seconds = 60.0) -> None:
        """Run a service in a thread until the end of the broker's block, and wait until it's ready.

        Args:
            service: The service. Its identity is created if it doesn't exist.
            database: The test's database, which replaces the service's own while it runs. If this
                is an asynchronous SQLAlchemy engine, its connection pooling is turned off
                meanwhile, so that the test can use the engine in any event loop.
            timeout: How long to wait.

        Raises:
            UsageError: `database` is a pool of asyncpg, which works in only one event loop.
            WaitTimeout: The service is not ready in time. The error says why.
            CipherMQError: The service has failed at its start.
        """
        from ciphermq.testing.services import ServiceThread, wait_while

        seconds = arguments.seconds("timeout", timeout)
        thread = ServiceThread(service, database, self.identity(service.name), self.url)
        with self._lock:
            self._services.append(thread)
        wait_while(thread.why_not_ready, seconds)

    def wait_until_idle(
        self, *others: Service, timeout: Seconds = 60.0, allow_errors: bool = False
    ) -> None:
        """Wait until the services started by `run` have handled and sent all due messages.

        When this method returns, the services have received each other's receipts, and commit hooks
        have ended. A message whose transaction is still open counts as not sent.

        Args:
            *others: Services that were started in some other way, such as by FastAPI's
                `TestClient`.
            timeout: How long to wait, by the real clock.
            allow_errors: Whether to go on waiting when a message has failed or is a dead letter. By
                default, if a handler or the decoding of its payload raises an exception in a
                service started by `run`, that exception is raised here.

        Raises:
            AssertionError: A message has become a dead letter for a reason other than an exception
                in its handler or in decoding. Each dead letter is reported once.
            WaitTimeout: The services are not idle after `timeout`. The error names the pending
                work.
            UsageError: A service's message waits behind another deployment's message with the same
                `key`.
            CipherMQError: A service has failed.
        """
        from ciphermq.testing.dead_letters import DeadLetterWatch
        from ciphermq.testing.open_transactions import OpenTransactions
        from ciphermq.testing.services import wait_while, why_busy

        seconds = arguments.seconds("timeout", timeout)
        dead = self._dead_letters = self._dead_letters or DeadLetterWatch()
        self._transactions = self._transactions or OpenTransactions()
        with self.connect_sync("admin") as admin:
            busy = partial(
                why_busy,
                self._services,
                others,
                admin,
                dead,
                self._transactions,
                allow_errors=allow_errors,
            )
            wait_while(busy, seconds)

    def stop(self) -> None:
        """Drop all connections and stop the broker, if it is running. Its files are kept.

        The broker always stops cleanly, and keeps its port for `start`. To test a broker that is
        killed, run `ciphermq server` as a separate process.
        """
        with self._lock:
            self._opened.stop()

    def start(self) -> None:
        """Start a stopped broker again, with the queues and messages that it had."""
        with self._lock:
            self._opened.start()

    def restart(self) -> None:
        """Stop and start the broker. Clients reconnect, and unacked messages are redelivered."""
        with self._lock:
            self.stop()
            self.start()

    def drop_connections(self) -> None:
        """Abort every connection, as a network failure would. The broker keeps running."""
        with self._lock:
            self._opened.drop_connections()

    def __enter__(self) -> Self:
        from ciphermq.service import stand_in
        from ciphermq.testing.deployment import InProcessDeployment

        with self._lock:
            self._check_unused()
            self._deployment = InProcessDeployment(self._settings)
            stand_in.brokers.append(self._no_stand_in)
            try:
                self._deployment.start()
            except BaseException:
                self._close()
                raise
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    async def __aenter__(self) -> Self:
        try:
            return await in_thread(self.__enter__)
        except asyncio.CancelledError:
            # Cancellation doesn't stop the thread that runs `__enter__`. If that thread is already
            # starting the broker, `_close` waits for it. Otherwise the thread will find the broker
            # closed, and won't start it.
            self._close()
            raise

    async def __aexit__(self, *_: object) -> None:
        # Close without `in_thread`, because a cancellation of that await could skip the
        # clean-up.
        self._close()

    @property
    def _opened(self) -> InProcessDeployment:
        if self._deployment is None:
            raise UsageError("a TemporaryBroker works only inside its `with` block")
        return self._deployment

    def _check_unused(self) -> None:
        if self._closed or self._deployment is not None:
            raise UsageError("a TemporaryBroker can be entered only once: make a new one")

    def _no_stand_in(self, _service: Service) -> None:
        """Tell services that nothing replaces the real broker, by returning None.

        Services then connect to this broker, even inside the block of an `InlineBroker`.
        """

    def _close(self) -> None:
        from ciphermq.service import stand_in

        with self._lock, ExitStack() as stack:
            deployment, self._deployment, self._closed = self._deployment, None, True
            if deployment is not None:
                stack.callback(stand_in.brokers.remove, self._no_stand_in)
                stack.callback(deployment.close)
            for client in self._sync_clients:
                # Close the client as if it had been cancelled. Otherwise it would wait for
                # confirms, which a stopped broker never sends.
                stack.callback(client.close, asyncio.CancelledError())
            for service in self._services:
                stack.callback(service.close)
