"""``ciphermq keys make`` and ``keys offer``: a receiver's key for messages of CipherMQ 1.x."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ciphermq.cli.common.connecting import connected, load_identity
from ciphermq.cli.common.connection_options import ConnectionOptions, with_access
from ciphermq.cli.common.loop import run
from ciphermq.cli.common.options import JsonOption
from ciphermq.cli.common.output import print_json


def make(
    out: Annotated[
        Path,
        typer.Option(
            "--out", help="The directory. It is made if it is missing.", show_default=False
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Make an X25519 key pair for a receiver of CipherMQ 1.x, and write it to two files."""
    from ciphermq.v1 import keys as v1

    key = v1.V1Key.create(out)
    private, public = out / v1.PRIVATE_FILE, out / v1.PUBLIC_FILE
    digest = v1.fingerprint(key.public_key)
    if as_json:
        print_json({"private": str(private), "public": str(public), "fingerprint": digest})
        return
    print(f"Made {private} (secret) and {public}.")
    print(f"Its fingerprint, for senders to compare:\n  {digest}")


@with_access
def offer(access: ConnectionOptions, as_json: JsonOption = False) -> None:
    """Register your 1.x key with the broker, so that CipherMQ 1.x senders can encrypt for you.

    Both the identity's identity.toml and the broker must enable [one_x].
    """
    from ciphermq.v1 import keys as v1

    identity = load_identity(access)

    async def work() -> None:
        async with connected(access, identity) as client:
            await client.v1.register_key()

    run(work())
    reader = identity.v1
    digest = v1.fingerprint(reader.key.public_key) if reader is not None else None
    if as_json:
        print_json({"client": identity.name, "fingerprint": digest})
        return
    print(f"Registered the 1.x key of {identity.name}. Its fingerprint:\n  {digest}")
