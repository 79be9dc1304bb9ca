"""What client and broker agree on, and frames that are cut to it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.errors import AmqpFault
from ciphermq.proxy.amqp import methods, tuning
from ciphermq.proxy.amqp.frames import Fragmenter, FrameReader
from ciphermq.proxy.amqp.tuning import Tune
from proxy.helpers.sessions import frame, method, tune_ok

OFFERED = Tune(2047, 131_072, 60)


def test_the_numbers_are_read_and_replaced() -> None:
    assert tuning.read_tune(tune_ok(580)[7:-1]) == Tune(2047, 131_072, 580)
    with pytest.raises(AmqpFault, match="12 bytes"):
        tuning.read_tune(method(31, b"\0\0")[7:-1])
    assert tuning.with_tune(methods.TUNE, OFFERED) == methods.TUNE
    other = tuning.with_tune(methods.TUNE, Tune(128, 4096, 0))
    assert tuning.read_tune(other[7:-1]) == Tune(128, 4096, 0)


@pytest.mark.parametrize(
    ("agreed", "allowed", "fitted"),
    [
        ((2047, 131_072, 60), (2047, 131_072, 60), (2047, 131_072, 60)),
        ((2047, 131_072, 60), (128, 32_768, 10), (128, 32_768, 60)),
        ((10, 4096, 0), (128, 32_768, 60), (10, 4096, 0)),
        ((2047, 131_072, 60), (0, 0, 0), (2047, 131_072, 60)),  # a broker without limits
        ((0, 0, 5), (128, 32_768, 60), (0, 0, 5)),  # the client took more than it was offered
    ],
)
def test_tuning_is_fitted_to_what_the_broker_allows(
    agreed: tuple[int, int, int], allowed: tuple[int, int, int], fitted: tuple[int, int, int]
) -> None:
    assert tuning.fit(Tune(*agreed), OFFERED, Tune(*allowed)) == fitted


frames = st.builds(frame, st.sampled_from([1, 2, 3, 8]), st.integers(0, 3), st.binary(max_size=70))


@given(stream=st.lists(frames), frame_max=st.integers(9, 40), cuts=st.lists(st.integers(1, 30)))
def test_bodies_are_cut_and_nothing_is_lost(
    stream: list[bytes], frame_max: int, cuts: list[int]
) -> None:
    data, fragmenter, out, at = b"".join(stream), Fragmenter(frame_max), b"", 0
    for size in [*cuts, len(data)]:
        out += fragmenter.feed(memoryview(data)[at : at + size])
        at += size
    reader = FrameReader()
    reader.feed(out)
    got = []
    while (one := reader.next()) is not None:
        assert one.type != 3 or len(one.raw) <= frame_max
        got.append(one)
    assert not reader.held
    for whole in stream:
        if whole[0] != 3:
            assert got.pop(0).raw == whole
            continue
        payload = b""
        while True:
            part = got.pop(0)
            assert (part.type, part.raw[1:3]) == (3, whole[1:3])
            payload += part.payload
            if payload == whole[7:-1]:
                break
    assert not got
