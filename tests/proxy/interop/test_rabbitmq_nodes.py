"""The nodes themselves: what the other tests here take for granted."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import aiormq
import pytest

from support.rabbit.rabbitmq import Node, RabbitMQ, wait_until
from support.suite import server_logs

pytestmark = pytest.mark.extended


async def test_a_message_survives_the_kill_of_its_node(rabbitmq_alone: RabbitMQ) -> None:
    node = rabbitmq_alone.start("blue")
    with node.vhost() as vhost:
        connection = await aiormq.connect(node.url(vhost.name))
        channel = await connection.channel(publisher_confirms=True)
        await channel.queue_declare("kept", durable=True)
        properties = aiormq.spec.Basic.Properties(delivery_mode=2)
        await channel.basic_publish(b"here", routing_key="kept", properties=properties)
        await asyncio.to_thread(rabbitmq_alone.kill, "blue")
        await asyncio.gather(connection.close(), return_exceptions=True)
        again = await asyncio.to_thread(rabbitmq_alone.start, "blue")
        assert again == node
        assert vhost.counts() == {"kept": 1}


def test_the_next_test_gets_none_of_a_killed_nodes_data(rabbitmq: RabbitMQ) -> None:
    with rabbitmq.alone() as nodes:
        node = nodes.start("blue")
        node.api("PUT", "vhosts/left-behind", {})
        nodes.kill("blue")
    with rabbitmq.alone() as nodes:
        assert nodes.start("blue") == node
        assert node.api("GET", "vhosts/left-behind") is None


def test_the_report_of_a_failure_has_the_nodes_errors(blue: Node) -> None:
    def reported(outcome: str) -> str:
        report = pytest.TestReport("a test", ("", 0, ""), {}, outcome, None, "call")
        server_logs.add_to(report)
        return "".join(text for _, text in report.sections)

    blue.evaluate('rabbit_log:error("an error for the report")')
    wait_until(lambda: "an error for the report" in reported("failed"))
    assert not reported("passed")


def test_a_crash_report_leaves_out_the_mailbox(blue: Node) -> None:
    log = Path(blue.directory, "log", f"{blue.name}@localhost.log")
    blue.evaluate("proc_lib:spawn(fun() -> self() ! an_unread_message, exit(a_made_up_crash) end)")
    wait_until(lambda: b"neighbours:" in log.read_bytes().partition(b"a_made_up_crash")[2])
    assert b"an_unread_message" not in log.read_bytes()


def test_an_alarm_is_raised_and_ends(rabbitmq_alone: RabbitMQ) -> None:
    node = rabbitmq_alone.start("blue")
    with node.memory_alarm():
        assert "memory" in node.evaluate("rabbit_alarm:get_alarms()")
    assert not node.alarmed()


def test_a_node_answers_several_at_a_time(blue: Node) -> None:
    """Parallel tests query the same node for the contents of their queues."""

    def ask(caller: int) -> list[str]:
        return [blue.evaluate(f"{caller} + {number}") for number in range(20)]

    with ThreadPoolExecutor(4) as callers:
        answers = list(callers.map(ask, range(4)))
    assert answers == [[str(caller + number) for number in range(20)] for caller in range(4)]


def test_two_nodes_know_nothing_of_each_other(blue: Node, green: Node) -> None:
    assert {blue.port, blue.tls_port}.isdisjoint({green.port, green.tls_port})
    with blue.vhost() as vhost:
        assert green.api("GET", f"vhosts/{vhost.quoted}") is None
    assert blue.api("GET", f"vhosts/{vhost.quoted}") is None
