"""A hostile broker changes the frames that it sends."""

from __future__ import annotations

from collections.abc import Iterable

from ciphermq.protocol.cmq2.frames import Frame
from simulation.broker import TappedConnection
from simulation.features import Feature
from simulation.hostile import Tampering
from simulation.world import World


class TamperedFrames(Feature):
    share = 1.0
    broker = "hostile"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._tampering = Tampering(world)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        return self._tampering.instead_of(frame)
