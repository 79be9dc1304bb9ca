"""A hostile broker reorders, repeats and drops the batches of `busy-keys`, and their receipts.

It also delivers a batch's last follower without its head. The checkers of `busy-keys` read the
outcome.
"""

from __future__ import annotations

from simulation.features.hostile import overtaking


class OvertakingFollowers(overtaking.Overtaking):
    within = "busy-keys"
    needs = ("busy-keys",)
