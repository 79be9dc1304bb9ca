"""The SEAL commands, which configure the proxy's end-to-end encryption of messages."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

from msgspec import to_builtins

from ciphermq._common import limits
from ciphermq._common.escaping import printable
from ciphermq.amqp.limits import AMQP_MAX_AGE
from ciphermq.errors import CipherMQError, ProxyError
from ciphermq.proxy import changes, sealing_checks
from ciphermq.proxy.control.parser import ParsedCommand
from ciphermq.proxy.control.rules import CommandReply, ControlledProxy, rule
from ciphermq.proxy.ctl import quote
from ciphermq.proxy.model import ConsumeRule, PublishRule, SealingSettings


@rule("SEAL IDENTITY directory keys")
async def set_identity(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Seal and open as this identity, with key records from a folder, a web address or a broker.

    `ciphermq-proxy-ctl` first looks for relative paths in its own working directory. If they don't
    exist there, they are relative to the directory in which the proxy was started.
    """
    directory, keys = (_absolute(call[name]) for name in ("directory", "keys"))
    try:
        await asyncio.to_thread(_check, directory, keys)
    except CipherMQError as error:
        raise ProxyError(str(error)) from error
    await proxy.change(changes.SetSealingIdentity(directory, keys))


def _check(directory: str, keys: str) -> None:
    # Import here, so that a proxy that encrypts nothing doesn't load the encryption code.
    from ciphermq.proxy.sealing.service import check_identity

    check_identity(directory, keys)


def _absolute(place: str) -> str:
    return place if "://" in place else str(Path(os.path.expanduser(place)).absolute())  # noqa: PTH111 - it never raises


@rule("SEAL STRICT ON|OFF")
async def set_strict(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Refuse sessions in virtual hosts without rules, and consumers of queues without one.

    A mistyped name or a failed command then can't let messages through unencrypted. ON is the
    default once the proxy has an identity. With OFF, such sessions and consumers get their messages
    unchanged and unchecked.
    """
    await proxy.change(changes.SetSealingStrict("ON" in call.keywords))


@asynccontextmanager
async def _failing_closed(proxy: ControlledProxy, vhost: str) -> AsyncIterator[None]:
    """If adding a vhost's first encryption rule fails, block all publishing in that vhost.

    The remaining commands of a pasted set-up script still run after an error, so the virtual host
    would otherwise carry unencrypted messages.
    """
    sealing_checks.check_vhost(vhost, proxy.configuration.maps)
    try:
        yield
    except ProxyError as error:
        if vhost in _settings(proxy).vhosts:
            raise
        await proxy.change(changes.RequireRules(vhost))
        raise ProxyError(
            f"{error} Nothing is published in '{vhost}' until it has a rule, or SEAL STOP says so."
        ) from error


def _settings(proxy: ControlledProxy) -> SealingSettings:
    return proxy.configuration.sealing or SealingSettings()


@rule("SEAL PUBLISH rule vhost exchange routing_key [TO receivers] [SIGNED] [PLAIN] [BEFORE other]")
async def set_publish_rule(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Seal the matching messages for these receivers: clients and groups, joined by commas.

    In `exchange`, `*` matches any characters, and `""` is the default exchange. In `routing_key`,
    `*` matches one word and `#` any number of words. The first matching rule applies, and BEFORE
    puts this rule in front of another. With PLAIN in place of TO, the messages are sent
    unencrypted. In a virtual host that has rules, a message that matches none is refused.
    """
    new = PublishRule(
        name=call["rule"],
        vhost=call["vhost"],
        exchange=call["exchange"],
        routing_key=call["routing_key"],
        receivers=tuple(call.get("receivers") or ()),
        signed="SIGNED" in call.keywords,
        plain="PLAIN" in call.keywords,
    )
    change = changes.SetPublishRule(new, call.get("other") or "")
    async with _failing_closed(proxy, new.vhost):
        sealing_checks.check_publish_rule(new, strict=_settings(proxy).is_strict)
        _check_receivers(new.receivers)
        rules = (change.apply(proxy.configuration).sealing or SealingSettings()).publish
        for later in rules[rules.index(new) + 1 :]:
            sealing_checks.check_order([new, later] if later.vhost == new.vhost else [])
        await proxy.change(change)


def _check_receivers(receivers: tuple[str, ...]) -> None:
    # Import here, so that a proxy that encrypts nothing doesn't load this code.
    from ciphermq.protocol.envelope import check_header_size

    if len(receivers) > limits.MAX_RECEIVERS:
        raise ProxyError(f"A rule has {limits.MAX_RECEIVERS} receivers at most: use a group.")
    try:
        check_header_size(receivers)
    except CipherMQError as error:
        raise ProxyError(f"The receivers can't be used: {error}.") from error


@rule(
    "SEAL CONSUME vhost queue rules senders [REQUIRED|OPTIONAL] [SIGNED] [UNCHANGED|REROUTED]"
    " [AGE age] [REFUSED refused_queue] [FROM other_vhosts]"
)
async def set_consume_rule(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Decrypt a queue's messages for its consumers, and say which messages the queue accepts.

    A sealed message is accepted if it was sealed under one of the publish rules in `rules`, by one
    of the clients or groups in `senders`. Separate the names in each list with commas. In `queue`,
    `*` matches any characters. The first matching rule applies, so the proxy inserts a new rule
    before any broader rule that would hide it. Messages that are not sealed are refused, which
    REQUIRED only spells out; OPTIONAL accepts them. SIGNED refuses sealed messages without a
    signature of their own. Messages that were sent directly to another queue are refused; REROUTED
    accepts them, as a queue for dead letters must. UNCHANGED also refuses messages that arrive by
    another exchange or routing key. AGE refuses messages that are older than `age`, and 0 allows
    any age. Refused messages go to `refused_queue`, which by default is the queue's name followed
    by `.refused`. FROM also accepts messages that a shovel or federation brings from the virtual
    hosts in `other_vhosts`.
    """
    age = call.get("age")
    new = ConsumeRule(
        vhost=call["vhost"],
        queue=call["queue"],
        rules=tuple(call["rules"]),
        senders=tuple(call["senders"]),
        required="OPTIONAL" not in call.keywords,
        signed="SIGNED" in call.keywords,
        unchanged=False if "REROUTED" in call.keywords else "UNCHANGED" in call.keywords or None,
        max_age=AMQP_MAX_AGE if age is None else age,
        refused=call.get("refused_queue") or "",
        other_vhosts=tuple(call.get("other_vhosts") or ()),
    )
    async with _failing_closed(proxy, new.vhost):
        sealing_checks.check_consume_rule(new)
        await proxy.change(changes.SetConsumeRule(new))


@rule("SEAL DELETE PUBLISH rule")
async def delete_publish_rule(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Delete a publish rule."""
    await proxy.change(changes.DeletePublishRule(call["rule"]))


@rule("SEAL DELETE CONSUME vhost queue")
async def delete_consume_rule(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Delete the consume rule with this queue pattern."""
    await proxy.change(changes.DeleteConsumeRule(call["vhost"], call["queue"]))


@rule("SEAL STOP vhost")
async def stop_sealing(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Delete a virtual host's rules, so that it is like one that has never had any.

    After SEAL STRICT OFF, its messages then pass as they are. Deleting the rules one by one doesn't
    have this effect: the proxy then refuses all publishes in that virtual host.
    """
    await proxy.change(changes.StopSealing(call["vhost"]))


@rule("SEAL CLIENT ADD|DELETE vhost certificate")
async def set_client(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Let clients with this certificate's name use a virtual host with rules from other machines.

    By default, a virtual host that has encryption rules can be used only from the proxy's own
    machine. ADD also admits clients on other machines, if their certificate has this common name.
    A certificate that the CRL of the proxy's identity revokes is refused, and its sessions end.
    """
    allowed = "ADD" in call.keywords
    if not allowed:
        _check_listed(call["certificate"], _settings(proxy).clients.get(call["vhost"], ()))
    await proxy.change(changes.SetSealingClient(call["vhost"], call["certificate"], allowed))


@rule("SEAL HEADER ADD|DELETE header")
async def set_header(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Also send a header unencrypted, so that a headers exchange can route by it."""
    if "DELETE" in call.keywords:
        _check_listed(call["header"], _settings(proxy).open_headers)
    await proxy.change(changes.SetOpenHeader(call["header"], "ADD" in call.keywords))


def _check_listed(name: str, listed: tuple[str, ...]) -> None:
    """Raise `ProxyError` for an attempt to delete a `name` that is not in `listed`.

    The name is probably mistyped, so the permission that was to be removed is still in force.
    """
    if name not in listed:
        raise ProxyError(f"'{name}' was not added, so nothing is deleted: see SEAL PRINT.")


@rule("SEAL PRINT")
async def print_sealing(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the rules, and each queue's counts of opened and refused messages."""
    settings = _settings(proxy)
    counts = await proxy.sealed()
    lines = [*_lines(settings)]
    for vhost, queues in sorted(counts.items()):
        for queue, found in sorted(queues.items()):
            counted = ", ".join(f"{number} {what}" for what, number in sorted(found.items()))
            lines.append(printable(f"{quote(vhost)} {quote(queue)}: {counted}"))
    value = {"settings": to_builtins(settings, enc_hook=dict), "messages": to_builtins(counts)}
    return CommandReply("".join(f"{line}\n" for line in lines), value)


def _lines(settings: SealingSettings) -> Iterable[str]:
    """Yield the SEAL commands that would produce these settings."""
    if settings.strict is not None:
        yield "STRICT ON" if settings.strict else "STRICT OFF"
    if settings.identity:
        yield f"IDENTITY {quote(settings.identity)} {quote(settings.keys)}"
    for one in settings.publish:
        words = [one.name, one.vhost, one.exchange, one.routing_key]
        to = f" TO {quote(','.join(one.receivers))}" if one.receivers else ""
        marks = " SIGNED" * one.signed + " PLAIN" * one.plain
        yield f"PUBLISH {' '.join(map(quote, words))}{to}{marks}"
    for rule_ in settings.consume:
        words = [rule_.vhost, rule_.queue, ",".join(rule_.rules), ",".join(rule_.senders)]
        options = ["REQUIRED" if rule_.requires_seals else "OPTIONAL"]
        if rule_.signed:
            options.append("SIGNED")
        if rule_.unchanged is not None:
            options.append("UNCHANGED" if rule_.unchanged else "REROUTED")
        if rule_.max_age != AMQP_MAX_AGE:
            options.append(f"AGE {rule_.max_age}")
        if rule_.refused:
            options.append(f"REFUSED {quote(rule_.refused)}")
        if rule_.other_vhosts:
            options.append(f"FROM {quote(','.join(rule_.other_vhosts))}")
        yield " ".join(["CONSUME", *map(quote, words), *options])
    for vhost, names in settings.clients.items():
        yield from (f"CLIENT ADD {quote(vhost)} {quote(name)}" for name in names)
    yield from (f"HEADER ADD {quote(name)}" for name in settings.open_headers)
