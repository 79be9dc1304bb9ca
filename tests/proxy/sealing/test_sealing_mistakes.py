"""A mistake in a sealing rule or set-up is understood or refused, and never lets plaintext pass in
silence."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from ciphermq.errors import ConfigError, NotSealed, ProxyError
from ciphermq.proxy import config, ctl
from ciphermq.proxy.control.commands import execute
from ciphermq.proxy.control.lines import parse_line
from ciphermq.proxy.model import Configuration, SealingSettings
from ciphermq.proxy.sealing import frames
from proxy.helpers.recording_proxy import RecordingProxy
from support.rabbit.amqp import Broker, Closed, connect
from support.rabbit.proxy import Proxy
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import (
    BILLING,
    ORDERS,
    Session,
    body_of,
    deliver,
    publish,
    reason,
    refusal,
    text,
)


@pytest.fixture(scope="module")
def company(tmp_path_factory: pytest.TempPathFactory) -> Company:
    return Company(tmp_path_factory.mktemp("company"))


# --- commands and files ---------------------------------------------------------------------------


@pytest.fixture
def control(tmp_path: Path) -> RecordingProxy:
    made = RecordingProxy(tmp_path / "proxy.toml")
    made.configuration = Configuration(sealing=SealingSettings(identity="shop", keys="keys"))
    return made


async def say(control: RecordingProxy, *lines: str) -> str:
    answer = ""
    for line in lines:
        words = parse_line(line.encode()).words
        answer = "".join([part async for part in execute(control, words, False)])
    return answer


def load(*, publish: tuple = (), consume: tuple = ()) -> Configuration:
    sealing = SealingSettings(identity="shop", keys="keys", publish=publish, consume=consume)
    return config.loads(config.dumps(Configuration(sealing=sealing)))


@pytest.mark.parametrize("vhost", ["*", "#", "shop-*", "%2F", "%2f", "/ ", "'/'", "\u201c/\u201d"])
async def test_a_rule_for_a_malformed_virtual_host_is_refused(
    control: RecordingProxy, vhost: str
) -> None:
    commands = [
        f"SEAL PUBLISH all {ctl.quote(vhost)} * # TO billing",
        f"SEAL CONSUME {ctl.quote(vhost)} * all shop",
    ]
    for command in commands:
        with pytest.raises(ProxyError):
            await say(control, command)
    with pytest.raises(ConfigError):
        load(publish=(replace(ORDERS, vhost=vhost),))
    with pytest.raises(ConfigError):
        load(consume=(replace(BILLING, vhost=vhost),))
    # A virtual host that really has such a name can be sealed.
    await say(control, f"MAP FARM {ctl.quote(vhost)} main", *commands)
    assert config.loads(config.dumps(control.configuration)).sealing.vhosts == {vhost}


@pytest.mark.parametrize(
    "rule",
    [
        "PUBLISH r / # orders TO billing",
        "PUBLISH r / amq.default orders TO billing",
        "PUBLISH r / '' orders TO billing",
        'PUBLISH r / "" orders* TO billing',
        'PUBLISH r / "" eu.orders# TO billing',
        'PUBLISH r / "" "orders " TO billing',
        'PUBLISH r / "" orders SIGNED',
        'PUBLISH r / "" orders TO "billing shop"',
        "CONSUME / # r shop REQUIRED",
        "CONSUME / orders.# r shop REQUIRED",
        "CONSUME / 'orders' r shop REQUIRED",
        "CONSUME / orders r REQUIRED",
        "CONSUME / orders r shop REFUSED required",
        "CONSUME / orders r shop FROM SIGNED",
        "CONSUME / orders r shop REFUSED orders",
    ],
)
async def test_a_refused_first_rule_closes_its_virtual_host(
    control: RecordingProxy, rule: str
) -> None:
    with pytest.raises(ProxyError):
        await say(control, f"SEAL {rule}")
    sealing = control.configuration.sealing
    assert (sealing.vhosts, sealing.publish, sealing.consume) == ({"/"}, (), ())
    await say(control, "SEAL STOP /")
    assert not control.configuration.sealing.vhosts


@pytest.mark.parametrize(("word", "key"), [("OPTIONAL", "required"), ("REROUTED", "unchanged")])
async def test_a_lenient_consume_rule_hides_no_strict_one(
    control: RecordingProxy, word: str, key: str
) -> None:
    await say(control, f"SEAL CONSUME / * r shop {word}", "SEAL CONSUME / orders r shop")
    strict, lenient = control.configuration.sealing.consume
    assert (strict.queue, lenient.queue) == ("orders", "*")
    with pytest.raises(ConfigError):
        load(consume=(lenient, strict))
    with pytest.raises(ConfigError):
        load(consume=(replace(strict, **{key: False}), strict))
    load(consume=(replace(lenient, **{key: None}), strict))


@pytest.mark.parametrize(
    ("first", "second", "hidden"),
    [
        ("#", "orders", True),
        ("orders.#", "orders.*", True),
        ("#.eu", "orders.#.eu", True),
        ("*.*", "orders.*", True),
        ("orders.*", "orders.#", False),
        ("orders.eu", "orders.*", False),
        ("*.#", "#", False),
    ],
)
async def test_a_plain_publish_rule_hides_no_sealing_one(
    control: RecordingProxy, first: str, second: str, hidden: bool
) -> None:
    plain = replace(ORDERS, name="plain", routing_key=first, receivers=(), plain=True)
    rules = plain, replace(ORDERS, routing_key=second)
    await say(control, f"SEAL PUBLISH orders / * {second} TO billing,shop")
    if hidden:
        with pytest.raises(ProxyError):
            await say(control, f"SEAL PUBLISH plain / * {first} PLAIN BEFORE orders")
        with pytest.raises(ConfigError):
            load(publish=rules)
    else:
        await say(control, f"SEAL PUBLISH plain / * {first} PLAIN BEFORE orders")
        assert control.configuration.sealing.publish == load(publish=rules).sealing.publish


@pytest.mark.parametrize("command", ["SEAL HEADER {} region", "SEAL CLIENT {} / app"])
async def test_a_mistyped_deletion_is_an_error(control: RecordingProxy, command: str) -> None:
    await say(control, command.format("ADD"))
    with pytest.raises(ProxyError):
        await say(control, command.format("DELETE") + "x")
    await say(control, command.format("DELETE"))


async def test_a_proxy_sends_plaintext_only_where_a_rule_says_so(
    control: RecordingProxy, company: Company
) -> None:
    await say(control, "SEAL PUBLISH logs / logs # PLAIN")
    assert "PUBLISH logs / logs # PLAIN" in await say(control, "SEAL PRINT")
    saved = config.dumps(control.configuration)
    assert config.loads(saved) == control.configuration
    with pytest.raises(ConfigError):
        config.loads(saved.replace("plain = true", "receivers = []"))
    for wrong in ("", " TO billing PLAIN"):
        with pytest.raises(ProxyError):
            await say(control, f"SEAL PUBLISH orders / orders #{wrong}")
    for plain in (False, True):
        rule = replace(ORDERS, receivers=(), plain=plain)
        shop = Session(company, "shop", publish=[rule], strict=True)
        assert (b"secret" in shop.client(publish(body=b"secret"))) == plain


async def test_new_settings_are_printed_and_saved(control: RecordingProxy) -> None:
    await say(
        control,
        "SEAL STRICT OFF",
        "SEAL CONSUME / q r shop OPTIONAL REROUTED AGE 1h FROM paris,rome",
    )
    assert config.loads(config.dumps(control.configuration)) == control.configuration
    assert config.loads(config.dumps(control.configuration).replace("3600", '"1h"')) == (
        control.configuration
    )
    assert (await say(control, "SEAL PRINT")).splitlines() == [
        "STRICT OFF",
        "IDENTITY shop keys",
        "CONSUME / q r shop OPTIONAL REROUTED AGE 3600 FROM paris,rome",
    ]
    with pytest.raises(ProxyError):  # it must not be rounded to 0, which is any age
        await say(control, "SEAL CONSUME / q r shop AGE 500ms")


# --- sessions -------------------------------------------------------------------------------------


def test_two_rules_with_one_name_keep_their_receivers(company: Company) -> None:
    for_eve = replace(ORDERS, routing_key="us", receivers=("eve",))
    shop = Session(company, "shop", publish=[for_eve, ORDERS])
    shop.client(publish(key="us"))
    assert company.opener().open(body_of(shop.client(publish(key="eu")))).body == b"1 chair"


def test_a_queue_without_a_rule_is_refused(company: Company) -> None:
    for method in (frames.CONSUME, frames.GET):
        billing = Session(company, "billing", strict=True)
        assert method not in billing.client(
            frames.method(1, method, b"\0\0" + text("biling") + bytes(6))
        )
        assert reason(billing.to_client()).startswith("403 ")


def test_plaintext_is_refused_unless_the_rule_is_optional(company: Company) -> None:
    billing = Session(company, "billing", consume=[replace(BILLING, required=False)])
    billing.consume("billing")
    assert body_of(billing.broker(deliver(b"1") * 2)) == b"11"
    billing = Session(company, "billing", consume=[replace(BILLING, required=None)])
    billing.consume("billing")
    assert billing.broker(deliver(b"1")) == b""
    assert refusal(billing) == NotSealed.code


# --- a running proxy ------------------------------------------------------------------------------


async def serve(proxy: Proxy, broker: Broker) -> int:
    proxy("BACKEND", "ADD", "r", "dc", "127.0.0.1", str(broker.port))
    proxy("FARM", "ADD", "main", "round-robin", "r")
    proxy("MAP", "DEFAULT", "main")
    return proxy.listen()


@pytest.fixture
async def running() -> AsyncIterator[tuple[Proxy, int]]:
    async with Broker() as broker:
        with Proxy() as proxy:
            yield proxy, await serve(proxy, broker)


@pytest.mark.extended
async def test_a_set_up_with_a_missing_identity_fails_closed(
    running: tuple[Proxy, int], company: Company
) -> None:
    proxy, port = running
    place = [str(company.deployment.identity("shop").relative_to(company.keys.parent)), "keys"]

    def run(*words: str, cwd: Path = proxy.directory) -> int:
        command = [sys.executable, ctl.__file__, str(proxy.socket), *words]
        return subprocess.run(command, cwd=cwd, capture_output=True, check=False).returncode

    rule = ["SEAL", "PUBLISH", "all", "/", "*", "#", "TO", "billing"]
    assert (run("SEAL", "IDENTITY", *place), run(*rule), run("CONFIG", "SAVE")) == (3, 3, 0)
    assert config.load(proxy.directory / "control.toml").sealing.vhosts == {"/"}
    with pytest.raises(Closed) as refused:
        await connect(port, "/")
    assert refused.value.reply == 541
    # Relative paths are understood from where the command is typed.
    assert (run("SEAL", "IDENTITY", *place, cwd=company.keys.parent), run(*rule)) == (0, 0)
    await (await connect(port, "/")).close()


@pytest.mark.extended
async def test_an_identity_ends_and_refuses_the_sessions_without_rules(
    running: tuple[Proxy, int], company: Company
) -> None:
    proxy, port = running
    clients = [await connect(port, vhost) for vhost in ("shop", "shop", "last")]
    proxy("SEAL", "IDENTITY", str(company.deployment.identity("shop")), str(company.keys))
    assert [(await client.closed()).reply for client in clients] == [320] * 3

    proxy("SEAL", "PUBLISH", "all", "shpo", "*", "#", "TO", "billing")
    with pytest.raises(Closed) as refused:
        await connect(port, "shop")
    assert refused.value.reply == 403
    await (await connect(port, "shpo")).close()

    proxy("SEAL", "STRICT", "OFF")
    assert await (await connect(port, "shop")).echoed()


@pytest.mark.extended
async def test_strict_reaches_the_sessions_of_a_released_proxy_that_was_replaced(
    previous_release: Path,
) -> None:
    async with Broker() as broker:
        with Proxy(code=previous_release) as proxy:
            client = await connect(await serve(proxy, broker), "/")
            command = ["-m", "ciphermq.proxy.main", "--control", str(proxy.socket), "--take-over"]
            new = await asyncio.create_subprocess_exec(
                sys.executable, *command, "--workers", "1", stdout=subprocess.PIPE
            )
            try:
                assert b" ready on " in await new.stdout.readline()
                assert await client.echoed()
                await asyncio.to_thread(proxy, "SEAL", "STRICT", "ON")
                assert (await client.closed()).reply == 320
            finally:
                new.terminate()
                await new.wait()
