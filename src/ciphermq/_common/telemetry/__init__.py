"""Logging and counters, in a package that every other one can import.

A process that should write log files calls `ciphermq.server.monitoring.logs.start_logging`.
"""

from __future__ import annotations

from ciphermq._common.telemetry.counters import Counters, Histogram, Refusals
from ciphermq._common.telemetry.logger import Logger, get_logger
from ciphermq._common.telemetry.outage_log import OutageLog

__all__ = ["Counters", "Histogram", "Logger", "OutageLog", "Refusals", "get_logger"]
