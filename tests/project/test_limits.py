"""The generated reference finds each limit where it is defined, with its reason."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from docs.limit_reference import PACKAGE, Limit, collect, limits_page

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def found() -> list[Limit]:
    return collect()


def test_limits_are_found_in_shared_modules_and_above_their_users(found: list[Limit]) -> None:
    places = {(limit.section, limit.module, limit.name) for limit in found}
    assert places >= {
        ("The sealed batch", "ciphermq._common.limits", "MAX_RECEIVERS"),
        ("The AMQP proxy", "ciphermq.proxy.limits", "AMQP_FRAME"),
        ("The AMQP proxy", "ciphermq.proxy.main", "PROXY_WORKERS"),
        ("TLS over ZeroMQ", "ciphermq.zmq.protocol.packet", "MAX_HOPS"),
    }
    assert "FRAME_ERROR" not in {limit.name for limit in found}  # a reply code
    assert "\n| `AMQP_FRAME` | 131,072 | " in limits_page()


def test_a_limit_in_a_shared_module_is_positive_used_and_has_a_reason(found: list[Limit]) -> None:
    source = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    mentions = Counter(re.findall(r"\w+", source))
    assert [
        limit
        for limit in found
        if limit.module.endswith(".limits")
        and not (limit.value > 0 and limit.reason and mentions[limit.name] > 1)
    ] == []
