"""Keys on a token: operations a second, end-to-end throughput, and the calls to the token.

The token is SoftHSM's, so the measurements are what CipherMQ and PKCS#11 cost; a device adds its
own time to each operation. What carries over to a device is the count: one operation a batch at
each end that has its key there, and none a message.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import ciphermq
from bench.helpers import machine, markdown
from bench.helpers.payload_sizes import PAYLOAD
from bench.topics.queue import _Side
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.pkcs11 import wrapping
from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener
from ciphermq.crypto.keystore.pkcs11.session import thread_of
from ciphermq.crypto.keystore.pkcs11.signer import TokenSigningKey
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.crypto.keystore.signatures import sign
from ciphermq.identity.identity import Identity
from ciphermq.protocol.suites import Suite
from ciphermq.testing.processes import TemporaryDeployment, free_port
from ciphermq.testing.softhsm import SoftToken

SECONDS = 1.0
"""Spent on each operation alone."""
RSA_BITS = 2048


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Measure single operations, then end-to-end throughput with no key, the receiver's key and
    both keys on the token."""
    cores = machine.two_cores()
    soft = SoftToken(directory / "hsm")
    results = [
        _path(directory / f"path-{number}", soft, kept, options.messages)
        for number, kept in enumerate(((), ("bob",), ("bob", "alice")))
    ]
    return {
        "measured": "operations of a SoftHSM token, one after the other; and messages of 1 KiB "
        "sealed, signed, sent over mTLS, synced, confirmed, delivered, verified, opened, acked",
        "cores_used": cores,
        "operations_per_second": _operations(soft.token),
        "results": results,
        "most_token_calls_per_batch": max(each["token_calls_per_batch"] for each in results),
    }


def table(result: dict[str, Any]) -> str:
    """Format the measurements as the manual shows them."""
    rows = []
    for each in result["results"]:
        keys_there = each["keys_on_the_token"]
        calls = f"{each['token_calls_per_batch']:.2g}"
        rows.append(
            [
                " and ".join(f"the {whose}" for whose in keys_there) or "none",
                markdown.rate(each["messages_per_second"]),
                f"{calls} at each end" if len(keys_there) > 1 else calls,
            ]
        )
    return markdown.paragraphs(
        markdown.table(
            ["keys on the token", "messages", "calls to the token for each batch"], rows
        ),
        markdown.side_by_side({"operations a second": result["operations_per_second"]}),
    )


def _operations(token: Token) -> dict[str, int]:
    opener = TokenOpener.make(token)
    wrap = keys.wrap(Suite.P256, opener.public_key, bytes(32), b"")
    signing = TokenSigningKey.find(token, token.make_p256("bench", may=("sign",)))
    rsa = token.make_rsa("bench", RSA_BITS)
    wrapped = wrapping.decode(wrapping.wrap(bytes(32), token, rsa, purpose="bench"), "bench")
    found = {
        "hpke_open_p256": _rate(lambda: opener.unwrap(wrap, b"")),
        "sign_p256": _rate(lambda: sign(signing, b"batch")),
        f"unwrap_rsa_{RSA_BITS}": _rate(lambda: wrapped.open(token, "bench", "it")),
    }
    for key_id in (opener.object_id, signing.object_id, rsa):
        token.destroy(key_id)
    return found


def _rate(work: Callable[[], object]) -> int:
    began, done = time.perf_counter(), 0
    while (took := time.perf_counter() - began) < SECONDS:
        work()
        done += 1
    return round(done / took)


def _path(directory: Path, soft: SoftToken, kept: tuple[str, ...], messages: int) -> dict[str, Any]:
    plans = {name: soft.plan(signing=name == "alice") for name in kept}
    with TemporaryDeployment(directory, ["alice", "bob"], port=free_port(), plans=plans) as stage:
        stage.broker()
        receiver = _Side(_receive, stage, "bob", "none", messages)
        receiver.ready()
        sender = _Side(_send, stage, "alice", "none", messages)
        sender.ready()
        receiver.go()
        sender.go()
        sent, received = sender.result(), receiver.result()
    took = received["ended"] - sent["began"]
    calls = {"receiver": received["calls"], "sender": sent["calls"]}
    most = max(sum(each.values()) for each in calls.values())
    if most > received["batches"]:
        raise AssertionError(f"{most} calls to the token for {received['batches']} batches")
    return {
        "keys_on_the_token": [f"{'receiver' if name == 'bob' else 'sender'}'s" for name in kept],
        "messages": messages,
        "seconds": round(took, 2),
        "messages_per_second": round(messages / took),
        "batches": received["batches"],
        "token_calls": calls,
        "token_calls_per_batch": round(most / received["batches"], 3),
        "token_calls_per_message": round(most / messages, 6),
    }


def _calls(identity: Identity) -> dict[str, int]:
    token = getattr(identity.current_key, "token", None)
    if token is None:
        return {}
    with thread_of(token.address.module).calls.lock() as calls:
        return dict(calls)


def _since(identity: Identity, before: dict[str, int]) -> dict[str, int]:
    now = _calls(identity)
    return {
        what: now[what] - before.get(what, 0) for what in now if now[what] > before.get(what, 0)
    }


async def _send(
    pipe: Connection, path: Path, _directory: Path, _kind: str, messages: int
) -> dict[str, Any]:
    identity = Identity.load(path)
    pool = [os.urandom(PAYLOAD) for _ in range(4096)]
    async with ciphermq.connect(identity=identity) as client:
        sender = client.sender("bob")
        await sender.send(b"the first one fetches and checks the key")
        pipe.send("ready")
        await asyncio.to_thread(pipe.recv)
        began, before = time.monotonic(), _calls(identity)
        await sender.send_many(itertools.islice(itertools.cycle(pool), messages))
        return {"began": began, "calls": _since(identity, before)}


async def _receive(
    pipe: Connection, path: Path, _directory: Path, _kind: str, messages: int
) -> dict[str, Any]:
    identity = Identity.load(path)
    async with ciphermq.connect(identity=identity) as client:
        await client.register_key()
        pipe.send("ready")
        await asyncio.to_thread(pipe.recv)
        before, batches, received = _calls(identity), 0, 0
        async with client.receiver(limit=messages + 1) as receiver:
            async for batch in receiver.batches():
                batches += 1
                received += len(batch.payloads)
        if received != messages + 1:
            raise AssertionError(f"{received} messages came, not {messages + 1}")
        ended = time.monotonic()
    return {
        "ended": ended,
        "batches": batches,
        "calls": _since(identity, before),
    }
