"""The AMQP 0.9.1 proxy, which routes each virtual host to a broker or a group of brokers (a farm).

The proxy needs no CipherMQ server.

Begin at `session/session.py`, which lists the steps of a client's session.
`session/client_handshake.py` reads the client's login, `admission/controller.py` decides whether to
admit the client, and `selectors.py` chooses the brokers to try. `session/broker_login.py` logs the
client in at the first broker that answers, and `session/tunnel.py` then forwards frames. These
modules read and write through `session/endpoint.py`, and parse AMQP with `amqp/`.

Control commands are in `control/` and `changes.py`, and `control/loading.py` has the start and the
reload. `supervisor/backend_addresses.py` follows a backend whose address changes.
"""

import sys

# `ctl` must start fast, so other systems don't import even the refusal.
if sys.platform == "win32":
    from ciphermq._common.linux_only import refuse_on_windows

    refuse_on_windows("the AMQP proxy")
