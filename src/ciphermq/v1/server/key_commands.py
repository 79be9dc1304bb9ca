"""Runs the commands of the text protocol that register and fetch keys.

The server verifies no signature. Clients don't trust it, so only their own checks count.
"""

from __future__ import annotations

import base64

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import AccessRefused, BadRequest, CatalogError, KeyRecordMalformed
from ciphermq.protocol.ids import is_client_id
from ciphermq.server.access.policy import Action, Resource, ResourceKind
from ciphermq.server.context import ServerContext
from ciphermq.v1 import keys
from ciphermq.v1.catalog.interface import SIGNED, v1_catalog
from ciphermq.v1.protocol.messages import FixedReply, PublicKeyReply, Reply
from ciphermq.v1.signing import records

_log = get_logger("server")


async def register_key(
    context: ServerContext, client: str, public_key: str, named: str | None
) -> Reply:
    """Store the plain key of `client`. `named` is the client that the command names, if any."""
    _require_own_key(client, named)
    _require_may_register(context, client)
    try:
        key = keys.read_public_key(public_key)
    except KeyRecordMalformed as error:
        raise BadRequest(str(error)) from error
    before, unreadable = None, None
    try:
        before = await v1_catalog(context.catalog).get_v1_key(client)
    except CatalogError as error:
        if not error.is_undecryptable:
            raise
        # The client's former key was probably stored with another `aes_key`. The client is
        # registering a key again, so replace the former one.
        unreadable = str(error)
    if before != key:
        await v1_catalog(context.catalog).put_v1_key(client, key)
        if unreadable is not None:
            _log.warning("the former 1.x key is replaced", client=client, reason=unreadable)
        fingerprint = keys.fingerprint(key)
        context.audit.note_client("1.x key registered", client, fingerprint=fingerprint)
        fields = {"client": client, "fingerprint": fingerprint}
        if before is None:
            _log.info("1.x key registered", **fields)
        else:
            _log.warning("1.x key replaced", before=keys.fingerprint(before), **fields)
    return FixedReply.KEY_REGISTERED


async def register_signed_key(context: ServerContext, client: str, record: str) -> Reply:
    """Store the signed key of `client`."""
    _require_may_register(context, client)
    try:
        named = records.parse(records.KEY, record).record.receiver
    except KeyRecordMalformed as error:
        raise BadRequest(f"this is no signed key: {error}") from error
    _require_own_key(client, named)
    await v1_catalog(context.catalog).put_v1_key(client + SIGNED, base64.b64decode(record))
    return FixedReply.KEY_REGISTERED


async def get_key(context: ServerContext, client: str, whom: str, *, signed: bool) -> Reply:
    """Answer the request of `client` for the plain or the `signed` key of `whom`."""
    context.access.require(client, Action.READ, Resource(ResourceKind.KEY_RECORD, whom, whom))
    catalog = v1_catalog(context.catalog)
    key = await catalog.get_v1_key(whom) if is_client_id(whom) else None
    if key is None:
        return FixedReply.KEY_NOT_FOUND
    if not signed:
        return PublicKeyReply(keys.write_public_key(key))
    record = await catalog.get_v1_key(whom + SIGNED)
    # A program that can't sign may have registered another key since, under the same name.
    if record is None or records.KEY.parse(record).record.public_key != key:
        return FixedReply.KEY_NOT_FOUND
    return PublicKeyReply(base64.b64encode(record).decode())


def _require_own_key(client: str, named: str | None) -> None:
    if named not in (None, client):
        raise AccessRefused(f"{client!r} can only register a key of its own, not of {named!r}")


def _require_may_register(context: ServerContext, client: str) -> None:
    resource = Resource(ResourceKind.CLIENT, client, client)
    context.access.require(client, Action.REGISTER_KEY, resource)
