"""The random choices that guard no secret: jitter and ids.

A simulation replaces the two names with seeded generators. So nothing may come from here that an
attacker must not guess: keys, nonces, salts, login tokens, the names of reply queues and of
temporary files, and the journal's secret come from `secrets` or `os.urandom`.
"""

from __future__ import annotations

import random

jitter: random.Random = random.SystemRandom()
"""Spreads clients over time and over servers. It has no state that forked children would share."""

ids: random.Random = random.SystemRandom()
"""Ids of batches, large payloads and receivers. They must only be unique: the broker and the Inbox
keep each client's ids apart, and knowing one gives no right."""
