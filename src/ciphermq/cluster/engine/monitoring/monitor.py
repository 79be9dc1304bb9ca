"""Reports the cluster's problems in the log, the metrics and the web page.

These include RabbitMQ policies that could harm messages, queues that lack replicas, and the backlog
in RabbitMQ's queues.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine.monitoring.backlog import Backlog
from ciphermq.cluster.engine.monitoring.management import ManagementApi
from ciphermq.cluster.engine.monitoring.policies import PolicyHazard, read_hazards
from ciphermq.cluster.engine.monitoring.replicas import read_missing_replicas
from ciphermq.errors import ClusterError
from ciphermq.http.metrics import Values

POLICIES_NOT_CHECKED: Final = (
    "RabbitMQ's policies were not checked, and some lose confirmed messages without a trace: set "
    "engine.management_urls"
)
POLICIES_UNREADABLE: Final = "RabbitMQ's policies can't be read, so a harmful one goes unnoticed"
REPLICAS_UNREADABLE: Final = "The queues' replicas can't be counted, so missing ones go unnoticed"

_POLICY_INTERVAL: Final = 30.0
"""Seconds between two checks for missing replicas, and for RabbitMQ policies that could lose,
misroute or hold up messages. A check reads no statistics, unless it finds such a policy.
"""

_log = get_logger("engine")


class RabbitMonitor:
    """Implements `ciphermq.server.cluster_parts.ClusterMonitor`."""

    def __init__(
        self,
        backlog: Backlog,
        stats: Callable[[], Mapping[str, Any]],
        api: ManagementApi | None,
        catalog_identity: Callable[[], str],
        node_warnings: Callable[[], list[str]] = list,
    ) -> None:
        """Prepare the monitor.

        `stats` returns the engine's statistics. `api` is None if the management API is not
        configured.

        `catalog_identity` returns the id of the shared database. It is called only after the
        catalog has started. `node_warnings` returns the engine's warnings about RabbitMQ's nodes.
        """
        self._stats = stats
        self._backlog = backlog
        self._api = api
        self._catalog_identity = catalog_identity
        self._node_warnings = node_warnings
        self._hazards: list[PolicyHazard] = []
        self._checked = False
        self._failure: str | None = None
        self._logged: dict[tuple[str, str, str, bool], float] = {}
        """When each harmful key of a RabbitMQ policy was last logged."""
        self._replica_warning: str | None = None
        self._replicas_logged = 0.0

    @property
    def cluster_id(self) -> str:
        """An id that all servers of the cluster share, taken from the id of their database.

        RabbitMQ's address would not do, because servers may know RabbitMQ by different addresses.
        """
        return self._catalog_identity()[-8:]

    def shared_batches(self, queue: str) -> int:
        """Return how many batches of a queue wait in RabbitMQ."""
        return self._backlog.batches(queue)

    def warnings(self) -> list[str]:
        """Return warnings of harmful RabbitMQ policies, missing replicas and the engine's faults.

        There is also a warning if the policies can't be read.
        """
        failure = [] if self._failure is None else [f"{POLICIES_UNREADABLE}: {self._failure}"]
        replicas = [] if self._replica_warning is None else [self._replica_warning]
        faults = [*self._node_warnings(), *_engine_warnings(self._stats())]
        return [*map(str, self._hazards), *failure, *replicas, *faults]

    def metrics(self) -> dict[str, Values]:
        """Return the metrics about RabbitMQ's policies.

        There are none if the management API is not configured, or until the first check has
        finished.
        """
        if not self._checked:
            return {}
        return {
            "rabbitmq_policies_readable": [((), self._failure is None)],
            "rabbitmq_policy_hazard": [
                ((*each.identity, each.effect.value), len(each.in_force)) for each in self._hazards
            ],
        }

    async def watch(self) -> None:
        """Regularly check RabbitMQ for harmful policies and missing replicas, until cancelled."""
        if self._api is None:
            _log.info(POLICIES_NOT_CHECKED)
            return
        while True:
            await self._check(self._api)
            if self._failure is None:  # an API that can't be read needs only one warning
                await self._check_replicas(self._api)
            await asyncio.sleep(_POLICY_INTERVAL)

    async def _check(self, api: ManagementApi) -> None:
        """Read RabbitMQ's policies, and log the harmful ones.

        If reading fails, the previous findings are kept, so that their alerts stay on.
        """
        try:
            self._hazards = await read_hazards(api, self._hazards)
        except Exception as error:  # noqa: BLE001  (if this task died, all would seem well)
            expected = isinstance(error, ClusterError)
            reason = str(error) if expected else type(error).__name__
            if reason != self._failure:
                _log.warning(POLICIES_UNREADABLE, reason=reason, exc_info=not expected)
            self._failure = reason
        else:
            if self._failure is not None:
                _log.info("RabbitMQ's policies can be read again")
            self._failure = None
            self._log_hazards()
        self._checked = True

    async def _check_replicas(self, api: ManagementApi) -> None:
        """Count the queues' replicas. Log a warning when it is new or has changed, and daily."""
        try:
            warning = await replica_warning(api)
        except Exception as error:  # noqa: BLE001  (if this task died, all would seem well)
            _log.debug(REPLICAS_UNREADABLE, exc_info=True)
            warning = f"{REPLICAS_UNREADABLE}: {type(error).__name__}"
        before, self._replica_warning = self._replica_warning, warning
        now = time.monotonic()
        if warning is None:
            if before is not None:
                _log.info("no queue lacks replicas on RabbitMQ's running nodes")
        elif warning != before or now - self._replicas_logged >= limits.DAY:
            _log.warning(warning)
            self._replicas_logged = now

    def _log_hazards(self) -> None:
        """Log each harmful policy when it is new, when it first affects a queue, and daily."""
        before, self._logged, now = self._logged, {}, time.monotonic()
        for hazard in self._hazards:
            key = *hazard.identity, bool(hazard.in_force)
            if key not in before or now - before[key] >= limits.DAY:
                _log.warning(str(hazard))
                before[key] = now
            self._logged[key] = before[key]
        if before and not self._logged:
            _log.info("RabbitMQ has no harmful policy any more")


async def replica_warning(api: ManagementApi) -> str | None:
    """Return a warning if queues lack replicas or can't be listed, and otherwise None."""
    try:
        missing = await read_missing_replicas(api)
    except ClusterError as error:
        return f"{REPLICAS_UNREADABLE}: {error}"
    return None if missing is None else str(missing)


def _engine_warnings(engine: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each fault that the engine's stats show."""
    found = []
    if count := engine.get("queues_recreated"):
        found.append(
            f"Queues that were gone from RabbitMQ and have lost their messages: {count}. "
            "The log names them"
        )
    if count := engine.get("repairs_refused"):
        found.append(
            f"Missing queues or exchanges that RabbitMQ refuses to declare again: {count}. "
            "The log has their names and the reason"
        )
    if engine.get("notices_refused"):
        found.append(
            "This server gets no notices of what other servers change: the log has the reason"
        )
    return found
