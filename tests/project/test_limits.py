"""The generated reference finds each limit where it is defined, with its reason."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from docs.limit_reference import OTHER_DURATIONS, OTHER_SIZES, PACKAGE, Limit, collect, limits_page

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def found() -> list[Limit]:
    return collect()


@pytest.mark.long
def test_limits_are_found_in_shared_modules_and_above_their_users(found: list[Limit]) -> None:
    places = {(limit.module, limit.name) for limit in found}
    assert places >= {
        ("ciphermq._common.limits", "MAX_RECEIVERS"),
        ("ciphermq.proxy.limits", "AMQP_FRAME"),
        ("ciphermq.proxy.main", "PROXY_WORKERS"),
        ("ciphermq.zmq.protocol.packet", "MAX_HOPS"),
    }
    assert "FRAME_ERROR" not in {limit.name for limit in found}  # a reply code
    assert "\n| `AMQP_FRAME` | 128 KiB | " in limits_page()


@pytest.mark.long
def test_the_page_gives_a_reason_for_each_limit_and_leaves_out_tuning() -> None:
    page = limits_page()
    assert "|  |" not in page
    assert "KEPT_MEMORY" not in page


@pytest.mark.parametrize(
    ("name", "printed"),
    [
        ("SERVICE_HISTORY", "30 days"),
        ("AUDIT_DAYS", "400 days"),
        ("GAP_TIMEOUT", "1 hour"),
        ("CLOCK_SKEW", "5 minutes"),
        ("SERVICE_CONNECTION_WAIT", "150 seconds"),
        ("ACK_LINGER", "20 ms"),
        ("ZMQ_SLOW_YIELD", "0.5 ms"),
        ("MAX_PAYLOAD", "1 TiB"),
        ("SERVICE_MAX_SIZE", "1 MiB"),
        ("MAX_PLAINTEXT", "1,041 KiB"),
        ("MAX_SIGNATURE", "160 bytes"),
        ("MAX_BATCH_MESSAGES", "1,024"),
    ],
)
def test_a_limit_is_printed_exactly_in_its_largest_unit(
    found: list[Limit], name: str, printed: str
) -> None:
    assert {limit.value_with_unit for limit in found if limit.name == name} == {printed}


def test_each_listed_duration_and_size_is_a_limit(found: list[Limit]) -> None:
    assert (OTHER_DURATIONS | OTHER_SIZES) - {limit.name for limit in found} == set()


def test_a_limit_in_a_shared_module_is_positive_used_and_has_a_reason(found: list[Limit]) -> None:
    source = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    mentions = Counter(re.findall(r"\w+", source))
    assert [
        limit
        for limit in found
        if limit.module.endswith(".limits")
        and not (limit.value > 0 and limit.reason and mentions[limit.name] > 1)
    ] == []
