"""Sources of randomness for jitter and ids, which need not be secret.

A simulation replaces `jitter` and `ids` with seeded generators. So never use them for anything that
an attacker must not guess. Keys, nonces, salts, login tokens, the names of reply queues and of
temporary files, and the journal's secret come from `secrets` or `os.urandom`.
"""

from __future__ import annotations

import random

jitter: random.Random = random.SystemRandom()
"""Randomness for retry delays and for choosing a server, so that clients don't all act alike.
`SystemRandom` has no state, so forked children don't repeat each other's choices.
"""

ids: random.Random = random.SystemRandom()
"""Randomness for the ids of batches, large payloads and receivers. These ids need only be unique:
the broker and the Inbox keep each client's ids apart, and knowing an id grants no access."""
