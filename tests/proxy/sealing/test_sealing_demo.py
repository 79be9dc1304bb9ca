"""``ciphermq-proxy demo`` with its own RabbitMQ."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from support.rabbit.rabbitmq import require_rabbitmq
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


def test_the_demo_completes_a_task_that_rabbitmq_cannot_read() -> None:
    require_rabbitmq()
    command = [sys.executable, "-m", "ciphermq.proxy.main", "demo", "--json"]
    made = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert made.returncode == 0, made.stdout + made.stderr
    found = json.loads(made.stdout)
    assert found.pop("traced") >= 4  # task and result, each as it came and as it went
    assert found == {"readable": False, "result": "30 € paid with the card ending in 9012"}
