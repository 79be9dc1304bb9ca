"""``vhost move`` between two real nodes, behind the real proxy, as an operator calls it."""

from __future__ import annotations

import asyncio
import decimal
import json
import re
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiormq
import httpx
import pamqp.frame
import pytest
from yarl import URL

from ciphermq.proxy import limits as proxy_limits
from ciphermq.proxy.migration import limits as migration_limits
from ciphermq.proxy.migration.main import DONE, REFUSED, STOPPED, UNREACHABLE
from ciphermq.proxy.migration.moved_queue import is_ours
from ciphermq.testing.processes import free_port
from proxy.helpers.traffic import Consumer, Publisher
from support.rabbit.moving import Site
from support.rabbit.rabbitmq import wait_until
from support.suite.soak import sized
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
async def running() -> AsyncIterator[asyncio.TaskGroup]:
    """Applications that are ended with the test, if they have not ended by themselves."""
    async with asyncio.TaskGroup() as group:
        yield group
        for task in tuple(group._tasks):
            task.cancel()


async def finished(*clients: Publisher | Consumer, seconds: float = 60) -> None:
    """Wait for them; if that is in vain, say how far each is."""
    try:
        async with asyncio.timeout(seconds):
            while not all(client.done for client in clients):
                await asyncio.sleep(0.05)
    except TimeoutError:
        far = [
            (client.queue, client.confirmed if isinstance(client, Publisher) else len(client.seen))
            for client in clients
        ]
        pytest.fail(f"Not done within {seconds:g} s: {far}")


# --- there and back ------------------------------------------------------------------------------


async def test_a_move_there_and_back_keeps_the_order_for_running_applications(
    site: Site, running: asyncio.TaskGroup
) -> None:
    count, moves = sized((400, 2), soak=(800, 4))
    site.queue("busy")
    site.queue("kept")
    publishers = [Publisher(site.url, "busy", count), Publisher(site.url, "kept", count)]
    consumer = Consumer(site.url, "busy", count)
    for client in (*publishers, consumer):
        running.create_task(client.run())
    for number in range(moves):
        for publisher in publishers:
            publisher.allow(count * (number + 1) // moves)
        there = number % 2 == 0
        await site.move_as_process(*(("--to", "green") if there else ("--back",)))
        assert site.farm == ("green" if there else "blue")
        assert not site.paused
    await finished(*publishers, consumer)
    assert consumer.in_order == list(range(count))
    assert site.green.counts() == {"busy": 0, "kept": 0}
    late = Consumer(site.url, "kept", count)
    await late.run()
    assert late.in_order == list(range(count))
    assert consumer.connections > 1
    for vhost in (site.blue, site.green):
        exchanges = vhost.node.api("GET", f"exchanges/{vhost.quoted}")
        assert not any(is_ours(each["name"]) for each in exchanges)


@pytest.mark.timeout(400)
@pytest.mark.soak
async def test_repeated_moves_under_load_deliver_every_message_in_order(
    site: Site, running: asyncio.TaskGroup
) -> None:
    """Numbered messages for four queues, all arrive, in the order of each queue."""
    moves, count = 20, 25_000
    busy, kept = ["one", "two", "three"], "four"
    for name in (*busy, kept):
        site.queue(name)
    publishers = [Publisher(site.url, name, count) for name in (*busy, kept)]
    consumers = [Consumer(site.url, name, count) for name in busy]
    for client in (*publishers, *consumers):
        running.create_task(client.run())
    for number in range(moves):
        # Each move meets publishers that have work to do, on a fast machine as on a slow one.
        for publisher in publishers:
            publisher.allow(count * (number + 1) // moves)
        await site.move_as_process(*(("--to", "green") if number % 2 == 0 else ("--back",)))
    await finished(*publishers, *consumers, seconds=TIMEOUT)
    last = Consumer(site.url, kept, count)
    await last.run()
    for consumer in (*consumers, last):
        assert consumer.in_order == list(range(count))
    assert sum(site.blue.counts().values()) == 0


# --- what is copied ------------------------------------------------------------------------------


async def test_all_definitions_are_copied(site: Site) -> None:
    blue, green, vhost = site.blue.node, site.green.node, site.blue.quoted
    blue.api("PUT", f"vhosts/{vhost}", {"description": "for orders", "tags": "eu,production"})
    site.queue("classic", arguments={"x-max-priority": 5, "x-dead-letter-exchange": "dead"})
    site.queue("quorum", arguments={"x-queue-type": "quorum", "x-delivery-limit": 3})
    site.queue("lazy", arguments={"x-queue-mode": "lazy"})
    site.queue("brief", durable=False)
    fallback = {"type": "topic", "durable": True, "arguments": {"alternate-exchange": "dead"}}
    blue.api("PUT", f"exchanges/{vhost}/orders", fallback)
    blue.api("PUT", f"exchanges/{vhost}/dead", {"type": "fanout", "durable": True})
    blue.api("PUT", f"exchanges/{vhost}/inner", {"type": "headers", "internal": True})
    by_header = {"routing_key": "", "arguments": {"x-match": "all", "n": 1}}
    blue.api("POST", f"bindings/{vhost}/e/inner/q/classic", by_header)
    blue.api("POST", f"bindings/{vhost}/e/orders/q/classic", {"routing_key": "order.#"})
    blue.api("POST", f"bindings/{vhost}/e/orders/e/inner", {"routing_key": "inner.*"})
    blue.api("POST", f"bindings/{vhost}/e/amq.topic/q/quorum", {"routing_key": "#"})
    policy = {"pattern": "^l", "definition": {"max-length": 99}, "apply-to": "queues"}
    blue.api("PUT", f"policies/{vhost}/limit", policy | {"priority": 3})
    blue.api("PUT", f"operator-policies/{vhost}/cap", policy)
    blue.api("PUT", f"vhost-limits/{vhost}/max-connections", {"value": 500})
    topics = {"exchange": "orders", "write": "^a", "read": "^b"}
    blue.api("PUT", f"topic-permissions/{vhost}/{site.user}", topics)
    before = blue.api("GET", f"definitions/{vhost}")

    await site.move("--to", "green")

    after = green.api("GET", f"definitions/{vhost}")
    for kind in ("exchanges", "queues", "bindings", "policies", "parameters"):
        found, wanted = (
            sorted(json.dumps(each, sort_keys=True) for each in side[kind])
            for side in (after, before)
        )
        assert found == wanted, kind
    for what in (f"permissions/{vhost}/{site.user}", f"topic-permissions/{vhost}/{site.user}"):
        assert green.api("GET", what) == blue.api("GET", what)
    for what in ("password_hash", "hashing_algorithm", "tags"):
        users = [node.api("GET", f"users/{site.user}")[what] for node in (blue, green)]
        assert users[0] == users[1]
    metadata = {"description": "for orders", "tags": ["eu", "production"]}
    assert green.api("GET", f"vhosts/{vhost}")["metadata"].items() >= metadata.items()


async def test_the_movers_own_user_is_let_in_for_the_time_being_only(site: Site) -> None:
    green, operator = site.green.node, f"operator-{site.vhost}"
    green.api("PUT", f"users/{operator}", {"password": "op", "tags": "administrator"})
    try:
        site.queue("kept")
        await site.fill("kept", 10)
        file = site.proxy.directory / "password"
        file.write_text("op")
        url = f"http://{operator}@127.0.0.1:{green.management}"
        await site.move("--to", "green", "--target", url, "--target-password-file", str(file))
        assert green.api("GET", f"permissions/{site.blue.quoted}/{operator}") is None
        await check_all_there(site, "kept", 10)
    finally:
        green.api("DELETE", f"users/{operator}")


async def test_what_was_declared_during_the_move_is_copied_before_the_remap(site: Site) -> None:
    """Definitions are copied twice: what came between the copies is there as well."""
    site.queue("kept")
    await site.fill("kept", 10)
    process = await site.start("--to", "green")
    await site.seen(process, "Copy definitions")
    site.queue("late")
    await process.communicate()
    assert process.returncode == DONE
    made = site.green.counts()
    # The late queue may be declared before or after the second copy. Either way its client could
    # use it, because the vhost was still mapped to the blue node.
    assert made["kept"] == 10
    assert set(made) <= {"kept", "late"}


async def test_exclusive_queues_end_and_are_not_copied(site: Site) -> None:
    connection = await aiormq.connect(site.url)
    channel = await connection.channel()
    declared = await channel.queue_declare("", exclusive=True)
    plan = json.loads(await site.move("--to", "green", "--dry-run", "--json"))
    fates = {queue["name"]: queue["fate"] for queue in plan["queues"]}
    assert fates == {declared.queue: "ends"}
    assert "exclusive" in plan["notes"][0]
    await site.move("--to", "green")
    wait_until(lambda: site.green.counts() == {})
    await asyncio.gather(connection.close(), return_exceptions=True)


async def test_auto_delete_queues_keep_their_messages(site: Site) -> None:
    """They would be deleted with their last consumer, which the move disconnects."""
    count = 500
    connection = await aiormq.connect(site.url)
    channel = await connection.channel()
    await channel.queue_declare("brief", auto_delete=True)
    await channel.basic_qos(prefetch_count=20)
    held = []

    async def take(message: aiormq.abc.DeliveredMessage) -> None:
        held.append(message)  # and never acknowledge: all of it is to come again

    await channel.basic_consume("brief", take)
    await site.fill("brief", count)
    await site.move("--to", "green")
    await asyncio.gather(connection.close(), return_exceptions=True)
    assert held
    assert site.green.counts() == {"brief": count}
    wait_until(lambda: site.blue.counts() == {})
    await check_all_there(site, "brief", count)


async def test_bindings_keep_the_types_of_their_arguments(site: Site) -> None:
    """JSON has no void, no bytes and no decimal: a binding made from it would match no more."""
    values: dict[str, Any] = {
        "presence": None,
        "bytes": bytearray(b"\x00\xff"),
        "decimal": decimal.Decimal("1.5"),
        "table": {"a": 1},
        "array": [1, "x"],
    }
    connection = await aiormq.connect(site.blue.node.url(site.vhost))
    channel = await connection.channel()
    await channel.exchange_declare("h", exchange_type="headers", durable=True)
    for name, value in values.items():
        await channel.queue_declare(name, durable=True)
        await channel.queue_bind(name, "h", arguments={"x-match": "all", "key": value, "n": name})
    await connection.close()
    await site.move("--to", "green")
    connection = await aiormq.connect(site.url)
    channel = await connection.channel(publisher_confirms=True)
    for name, value in values.items():
        headers = {"key": value or "anything", "n": name}
        properties = aiormq.spec.Basic.Properties(headers=headers)
        await channel.basic_publish(b"", exchange="h", properties=properties)
    await connection.close()
    assert site.green.counts() == dict.fromkeys(values, 1)


async def test_a_stream_is_no_hindrance_on_the_way_back(site: Site) -> None:
    site.queue("log", arguments={"x-queue-type": "stream"})
    await site.fill("log", 3)
    await site.move("--to", "green", "--leave-behind")
    await site.move("--back", "--leave-behind")
    assert (site.farm, site.paused) == ("blue", False)


async def test_queues_with_special_characters_in_their_names_are_moved(site: Site) -> None:
    names = ["Aufträge", "discount-10%", "rpc{1}", "orders*", "a/b c", "ü" * 127]
    for name in names:
        site.queue(quote(name, safe=""))
        await site.fill(name, 2)
    await site.move("--to", "green")
    assert site.green.counts() == dict.fromkeys(names, 2)


# --- the plan ------------------------------------------------------------------------------------


async def test_a_dry_run_says_what_would_be_and_changes_nothing(site: Site) -> None:
    site.queue("kept")
    await site.fill("kept", 123)
    text = await site.move("--to", "green", "--dry-run")
    assert "farm blue -> farm green" in text
    assert "1 classic; 123 messages" in text
    assert site.user in text
    plan = json.loads(await site.move("--to", "green", "--dry-run", "--json"))
    assert (plan["messages"], plan["create"]["queues"], plan["problems"]) == (123, 1, [])
    assert site.green.node.api("GET", f"vhosts/{site.blue.quoted}") is None
    assert site.green.node.api("GET", f"users/{site.user}") is None
    assert (site.farm, site.paused) == ("blue", False)
    assert not list(site.state.glob("*.json"))


async def test_the_json_option_prints_the_result_of_a_move(site: Site) -> None:
    site.queue("kept")
    await site.fill("kept", 5)
    process = await site.start("--to", "green", "--json")
    out, _ = await process.communicate()
    result = json.loads(out)
    assert result.pop("seconds") >= 0
    assert result == {"vhost": site.vhost, "at": "farm green", "messages": 5}


async def test_the_proxys_page_shows_a_move(site: Site) -> None:
    port = free_port()
    site.proxy("METRICS", "START", str(port))
    await site.move("--to", "green")
    async with httpx.AsyncClient() as browser:
        answer = await browser.get(f"http://127.0.0.1:{port}/view/moves")
    site.proxy("METRICS", "STOP")
    rows = answer.json()["view"]["tables"][0]["rows"]
    assert rows[0][:2] == [site.vhost, "Done: 0 messages moved"]


async def test_unmovable_queues_are_left_behind_only_on_request(site: Site) -> None:
    site.queue("log", arguments={"x-queue-type": "stream"})
    await site.fill("log", 3)
    connection = await aiormq.connect(site.blue.node.url(site.vhost))
    channel = await connection.channel()
    named = await channel.queue_declare("", durable=True)
    await channel.queue_bind(named.queue, "amq.topic", "#")
    await connection.close()
    text = await site.move("--to", "green", expect=REFUSED)
    assert "log: a stream" in text
    assert f"{named.queue}: " in text
    text = await site.move("--to", "green", "--leave-behind")
    assert "queue 'log' (stream): left behind" in text
    (made,) = site.green.node.api("GET", f"queues/{site.blue.quoted}")
    assert (made["name"], made["type"]) == ("log", "stream")
    assert set(site.blue.counts()) == {"log", named.queue}


async def test_a_client_that_is_not_behind_the_proxy_is_in_the_way(site: Site) -> None:
    """A proxied client whose login is too full for the proxy's marker is not reported."""
    behind = await with_full_login(site.url)
    past = await aiormq.connect(site.blue.node.url(site.vhost))
    where = f"vhosts/{site.blue.quoted}/connections"
    while len(site.blue.node.api("GET", where)) < 2:
        await asyncio.sleep(0.1)  # its node lists it within five seconds
    text = await site.move("--to", "green", expect=REFUSED)
    (found,) = (line for line in text.splitlines() if "PROBLEM" in line)
    assert "farm blue directly" in found
    assert site.user not in found
    assert "--close-others" in text
    await site.move("--to", "green", "--close-others")
    assert site.blue.node.api("GET", where) == []
    await asyncio.gather(past.close(), behind.close(), return_exceptions=True)


async def with_full_login(url: str) -> aiormq.abc.AbstractConnection:
    """A connection with a StartOk of as many bytes as RabbitMQ takes."""
    login = URL(url)
    short = aiormq.Connection(url)
    said = aiormq.spec.Connection.StartOk(
        short._client_properties(note=""),
        mechanism="PLAIN",
        response=f"\0{login.user}\0{login.password}",
    )
    capacity = proxy_limits.AMQP_FIRST_FRAME - len(pamqp.frame.marshal(said, 0))
    return await aiormq.connect(url, client_properties={"note": "x" * capacity})


async def test_a_conflicting_queue_at_the_target_prevents_the_move(site: Site) -> None:
    with site.green.node.vhost(site.vhost):
        site.queue("kept")
        site.queue("kept", at=site.green, arguments={"x-max-length": 5})
        text = await site.move("--to", "green", expect=REFUSED)
        assert re.search("'kept'.*x-max-length.* 5", text)
        assert (site.farm, site.paused) == ("blue", False)


async def test_extra_definitions_at_the_target_are_pruned_only_on_request(site: Site) -> None:
    with site.green.node.vhost(site.vhost) as green:
        site.queue("kept")
        site.queue("stale", at=green)
        site.queue("kept", at=green)
        stale = {"routing_key": "old", "arguments": {"a": 1}}
        where = f"{green.quoted}/e/amq.topic/q/kept"
        green.node.api("POST", f"bindings/{where}", stale)
        text = await site.move("--to", "green", expect=REFUSED)
        assert re.search("1 queues, 1 bindings.*--prune", text)
        assert "(stale, amq.topic -> kept (old))" in text
        await site.move("--to", "green", "--prune")
        assert set(green.counts()) == {"kept"}
        assert green.node.api("GET", f"bindings/{where}") == []


async def test_queues_of_all_types_are_pruned(site: Site) -> None:
    with site.green.node.vhost(site.vhost) as green:
        site.queue("kept")
        for kind in ("quorum", "stream"):
            site.queue(kind, at=green, arguments={"x-queue-type": kind})
        await site.move("--to", "green", "--prune")
        assert set(green.counts()) == {"kept"}


async def test_too_few_connections_are_in_the_plan(site: Site) -> None:
    site.queue("kept")
    where = f"vhost-limits/{site.blue.quoted}/max-connections"
    site.blue.node.api("PUT", where, {"value": 2})
    text = await site.move("--to", "green", expect=REFUSED)
    assert re.search("farm blue.* 2 .* 3.*max-connections", text)
    site.blue.node.api("PUT", where, {"value": 3})
    for name in ("kept", "one", "two", "three"):
        site.queue(name)
        await site.fill(name, 5)
    await site.move("--to", "green")
    assert set(site.green.counts().values()) == {5}


async def test_messages_at_the_target_are_never_mixed_with(site: Site) -> None:
    with site.green.node.vhost(site.vhost) as green:
        site.queue("kept")
        site.queue("kept", at=green)
        connection = await aiormq.connect(green.node.url(site.vhost))
        channel = await connection.channel(publisher_confirms=True)
        await channel.basic_publish(b"mine", routing_key="kept")
        await connection.close()
        text = await site.move("--to", "green", expect=REFUSED)
        assert re.search("PROBLEM.*kept.*purge", text)


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["--to", "nowhere"], REFUSED, "farm 'nowhere'"),
        (["--to", "blue"], REFUSED, "farm blue already"),
        (["--back"], REFUSED, "undo"),
        (["--to", "green", "--ca", "missing.pem"], REFUSED, "missing.pem: no certificates"),
    ],
)
async def test_a_dry_run_refuses_an_impossible_move(
    site: Site, words: list[str], code: int, said: str
) -> None:
    assert said in await site.move(*words, "--dry-run", expect=code)
    assert (site.farm, site.paused) == ("blue", False)


@pytest.mark.parametrize(("option", "prefix"), [("--target", "http://me@"), ("--target-amqp", "")])
async def test_an_unreachable_target_is_named(site: Site, option: str, prefix: str) -> None:
    address = f"127.0.0.1:{free_port()}"
    words = ("--to", "green", option, prefix + address, "--dry-run")
    assert address in await site.move(*words, expect=UNREACHABLE)
    assert (site.farm, site.paused) == ("blue", False)


async def test_a_wrong_password_is_reported_with_its_user(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("wrong\n")
    text = await site.move("--to", "green", "--target-password-file", str(file), expect=REFUSED)
    assert re.search(f"'{site.green.node.user}'.*password", text)


async def test_without_a_proxy_nothing_is_done(site: Site, tmp_path: Path) -> None:
    text = await site.move("--to", "green", socket=tmp_path / "none", expect=UNREACHABLE)
    assert str(tmp_path / "none") in text


async def test_a_move_to_the_same_broker_is_refused(site: Site) -> None:
    site.proxy("FARM", "ADD", "again", "round-robin", "blue-blue")  # the same node once more
    blue = site.blue.node
    url = f"http://{blue.user}@127.0.0.1:{blue.management}"
    file = site.proxy.directory / "password"
    file.write_text(blue.password)
    words = ["--to", "again", "--target", url, "--target-password-file", str(file)]
    assert "same broker" in await site.move(*words, expect=REFUSED)


async def test_a_file_that_was_up_to_date_stays_so(site: Site) -> None:
    """A proxy that is restarted during or after a move must not send clients to the old place."""
    site.queue("kept")
    await site.fill("kept", 10)
    assert "CONFIG SAVE" in await site.move("--to", "green")
    site.proxy("CONFIG", "SAVE")
    process = await site.start("--back")
    await site.seen(process, "Move messages")
    if process.returncode is None:
        process.send_signal(signal.SIGKILL)
    await process.communicate()
    assert site.proxy("CONFIG", "DIFF") == ""
    await finish(site, "--to", "blue")
    assert site.proxy("CONFIG", "DIFF") == ""
    assert (site.farm, site.paused) == ("blue", False)


# --- interrupted ---------------------------------------------------------------------------------

BACKLOG = 3 * migration_limits.MOVE_PREFETCH


async def check_all_there(site: Site, queue: str, count: int) -> None:
    """Every number is there, in order; some perhaps twice, as many as were on their way."""
    consumer = Consumer(site.url, queue, count)
    async with asyncio.timeout(TIMEOUT):
        await consumer.run()
    assert consumer.in_order == list(range(count))
    assert len(consumer.seen) <= count + migration_limits.MOVE_PREFETCH


async def finish(site: Site, *words: str) -> None:
    """Run the same command again, unless the first had come to its end after all."""
    if site.record()["step"] not in {"done", "undone"}:
        await site.move(*words)


@pytest.mark.parametrize(
    "words",
    [
        "Copy definitions",
        "Pause vhost",
        "Ask 1 clients",
        "Move messages",
        "messages moved",
        "Map to",
        "Unpause",
    ],
)
async def test_a_mover_that_is_killed_goes_on_where_it_was(site: Site, words: str) -> None:
    site.queue("kept")
    count = sized(1200 if words == "Move messages" else 100, soak=1200)
    await site.fill("kept", count)
    publisher = Publisher(site.url, "other", 1)  # connected, so that there is a session to end
    waiting = asyncio.create_task(publisher.run())
    while not site.proxy.sessions(site.vhost, "open"):
        await asyncio.sleep(0.01)
    process = await site.start("--to", "green")
    await site.seen(process, words)
    if process.returncode is None:
        process.send_signal(signal.SIGKILL)
    await process.communicate()
    waiting.cancel()
    await finish(site, "--to", "green")
    assert (site.farm, site.paused) == ("green", False)
    await check_all_there(site, "kept", count)


async def drained_a_little(site: Site, queue: str) -> None:
    """Wait until some messages have arrived at the green node."""
    while not site.green.counts().get(queue):
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("way", ["on", "back"])
async def test_a_mover_that_is_killed_amid_messages_loses_none(site: Site, way: str) -> None:
    site.queue("kept")
    await site.fill("kept", BACKLOG)
    process = await site.start("--to", "green")
    await site.seen(process, "Move messages")
    await drained_a_little(site, "kept")
    if process.returncode is None:
        process.send_signal(signal.SIGKILL)
    await process.communicate()
    if way == "on":
        await finish(site, "--to", "green")
        assert (site.farm, site.paused) == ("green", False)
    else:
        await site.move("--back")
        assert (site.farm, site.paused) == ("blue", False)
        assert sum(site.green.counts().values()) == 0
    await check_all_there(site, "kept", BACKLOG)


@pytest.mark.parametrize("limit", [0, 1])
async def test_a_killed_move_costs_quorum_queues_a_handful_at_most(site: Site, limit: int) -> None:
    """Quorum queues drop messages that are requeued beyond their delivery limit: here 0 or 1."""
    count = 1200
    site.queue("kept", arguments={"x-queue-type": "quorum", "x-delivery-limit": limit})
    await site.fill("kept", count)
    if limit:  # all of them have come back before
        connection = await aiormq.connect(site.blue.node.url(site.vhost))
        channel = await connection.channel()
        await channel.basic_qos(prefetch_count=count)
        await channel.basic_consume("kept", lambda _: asyncio.sleep(0))
        wait_until(lambda: site.blue.counts()["kept"] == 0)
        await connection.close()
    process = await site.start("--to", "green")
    await site.seen(process, "Move messages")
    await drained_a_little(site, "kept")
    if process.returncode is None:
        process.send_signal(signal.SIGKILL)
    await process.communicate()
    await finish(site, "--to", "green")
    consumer = Consumer(site.url, "kept", site.green.counts()["kept"])
    await consumer.run()
    assert len(set(range(count)) - set(consumer.seen)) <= 5


@pytest.mark.parametrize("way", ["refused", "back"])
async def test_clients_that_a_killed_move_has_left_held_go_on(site: Site, way: str) -> None:
    """The move was killed before its first message, and the next attempt can't start."""
    site.queue("kept")
    await site.fill("kept", 10)
    process = await site.start("--to", "green")
    await site.seen(process, "Pause vhost")
    while process.returncode is None and not site.paused:
        await asyncio.sleep(0)
    if process.returncode is None:
        process.send_signal(signal.SIGKILL)
    await process.communicate()
    if site.record()["step"] != "prepared":
        pytest.skip("This machine was too fast for the signal")
    assert site.paused
    if way == "back":
        await site.move("--back")
    else:
        site.queue("log", arguments={"x-queue-type": "stream"})
        await site.move("--to", "green", "--dry-run", expect=REFUSED)
        assert site.paused
        text = await site.move("--to", "green", expect=REFUSED)
        assert "held" in text
    assert (site.farm, site.paused) == ("blue", False)
    assert site.blue.counts()["kept"] == 10


async def test_an_interrupted_move_back_resumes_with_the_same_command(site: Site) -> None:
    """The move back also restores the original definitions."""
    blue, vhost = site.blue.node, site.blue.quoted
    if not blue.api("GET", "overview")["rabbitmq_version"].startswith("3."):
        pytest.skip("RabbitMQ 4 has no mirrored queues")
    policy = {"pattern": "", "definition": {"ha-mode": "all"}, "apply-to": "queues"}
    blue.api("PUT", f"policies/{vhost}/mirrored", policy)
    site.queue("kept")
    await site.fill("kept", 1200)
    before = blue.api("GET", f"definitions/{vhost}")
    await site.move("--to", "green", "--mirrored-to-quorum")
    for words in ("Copy definitions", "Move messages"):
        if site.farm == "green":
            process = await site.start("--back")
            await site.seen(process, words)
            if process.returncode is None:
                process.send_signal(signal.SIGINT)
            await process.communicate()
    if site.record()["step"] != "done":
        await site.move("--back")
    assert (site.farm, site.paused) == ("blue", False)
    assert blue.api("GET", f"definitions/{vhost}") == before
    assert site.blue.counts() == {"kept": 1200}


@pytest.mark.parametrize(
    "number",
    [signal.SIGINT, signal.SIGTERM, signal.SIGHUP],
    ids=["Ctrl-C", "SIGTERM", "terminal closed"],
)
async def test_an_interrupted_move_leaves_each_message_once(site: Site, number: int) -> None:
    site.queue("kept")
    await site.fill("kept", BACKLOG)
    process = await site.start("--to", "green")
    await site.seen(process, "Move messages")
    await drained_a_little(site, "kept")
    if process.returncode is None:
        process.send_signal(number)
    _, said = await process.communicate()
    if process.returncode != DONE:
        assert process.returncode == STOPPED
        if number != signal.SIGHUP:  # then nobody reads it
            assert b"--back" in said
        assert (site.farm, site.paused) == ("blue", True)
    there = site.green.counts()["kept"]
    wait_until(lambda: site.blue.counts()["kept"] == BACKLOG - there)
    await site.move("--back")
    assert (site.farm, site.paused) == ("blue", False)
    await check_all_there(site, "kept", BACKLOG)


async def test_an_interrupt_before_the_first_message_changes_nothing(site: Site) -> None:
    site.queue("kept")
    await site.fill("kept", 10)
    process = await site.start("--to", "green")
    await site.seen(process, "Copy definitions")
    if process.returncode is None:
        process.send_signal(signal.SIGINT)
    await process.communicate()
    if process.returncode == REFUSED:
        assert (site.farm, site.paused) == ("blue", False)
        assert site.blue.counts() == {"kept": 10}
    await finish(site, "--to", "green")
    await check_all_there(site, "kept", 10)


async def test_a_move_that_a_released_version_began_is_resumed(
    site: Site, previous_release: Path
) -> None:
    site.queue("kept")
    await site.fill("kept", BACKLOG)
    process = await site.start("--to", "green", code=previous_release)
    await site.seen(process, "Move messages")
    await drained_a_little(site, "kept")
    if process.returncode is None:
        process.send_signal(signal.SIGKILL)
    await process.communicate()
    await finish(site, "--to", "green")
    assert (site.farm, site.paused) == ("green", False)
    await check_all_there(site, "kept", BACKLOG)
