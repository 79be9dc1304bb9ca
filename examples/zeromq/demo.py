"""Two clients ask a service through a ZeroMQ device, which records all that it forwards."""

import threading
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import zmq
from ciphermq.testing.processes import TemporaryDeployment, free_port
from ciphermq.zmq import TlsReq, TlsRouter, client_context, server_context

BALANCES = {"alice": b"1204.50 EUR", "bob": b"17.00 EUR"}
REQUEST = b"balance"
SERVICE = f"tcp://127.0.0.1:{free_port()}"
DEVICE = f"tcp://127.0.0.1:{free_port()}"
TIMEOUT = 60


def serve(files: Path) -> None:
    """Answer one request of each client. The client's name comes from its certificate."""
    tls = server_context(
        certificate=files / "server.crt",
        key=files / "server.key",
        authority=files / "ca.crt",
        revocations=files / "crl.pem",
    )
    with TlsRouter(tls) as router:
        router.bind(SERVICE)
        for _ in BALANCES:
            peer, _request = router.recv_multipart(timeout=TIMEOUT)
            router.send_multipart(peer, [BALANCES[peer.client]], timeout=TIMEOUT)


def forward(context: zmq.Context, recorded: list[bytes]) -> None:
    """Be a plain ZeroMQ device, which has no key, until the context ends."""
    with (
        context.socket(zmq.ROUTER) as front,
        context.socket(zmq.DEALER) as back,
        suppress(zmq.ContextTerminated),
    ):
        front.bind(DEVICE)
        back.connect(SERVICE)
        while True:
            readable, _, _ = zmq.select([front, back], [], [])
            for source in readable:
                parts = source.recv_multipart()
                recorded.extend(parts)
                (back if source is front else front).send_multipart(parts)


def ask(identity: Path) -> bytes:
    with TlsReq(client_context(identity=identity), server_name="localhost") as bank:
        bank.connect(DEVICE)
        bank.send(REQUEST, timeout=TIMEOUT)
        return bank.recv(timeout=TIMEOUT)


with TemporaryDirectory() as directory:
    # These are the files of `ciphermq init` and `ciphermq identity add`. No broker runs.
    made = TemporaryDeployment(Path(directory, "bank"), list(BALANCES), port=free_port()).deployment
    service = threading.Thread(target=serve, args=[made.home / "server"], daemon=True)
    service.start()

    recorded: list[bytes] = []
    context = zmq.Context()
    context.linger = 0
    threading.Thread(target=forward, args=[context, recorded], daemon=True).start()

    for name in BALANCES:
        print(f"{name} has {ask(made.identity(name)).decode()}")
    service.join()
    context.term()

traffic = b"".join(recorded)
readable = [text for text in (REQUEST, *BALANCES.values()) if text in traffic]
print(f"the device has forwarded {len(traffic)} bytes, with {len(readable)} readable messages")
