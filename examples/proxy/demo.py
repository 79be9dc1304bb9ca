"""Moves a virtual host between two RabbitMQ nodes, while its client knows only the proxy."""

import os
import subprocess
import sys
import warnings
from contextlib import ExitStack, chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from ciphermq.errors import CipherMQError
from ciphermq.testing.processes import CommandProcess, free_port
from ciphermq.testing.rabbitmq import USER, RabbitNode

try:
    import pika
except ModuleNotFoundError:
    sys.exit("This example's client needs pika: pip install pika")

# The client stands for an existing application, so it uses the class that every version of pika 1
# has. pika 1.5 deprecates that class in favour of one that earlier versions lack.
warnings.filterwarnings("ignore", "BlockingConnection is deprecated", DeprecationWarning)

ORDERS = ["2 chairs", "1 table", "3 lamps"]


def start_nodes(stack: ExitStack) -> list[RabbitNode]:
    """Start two independent nodes. Only blue has the application's virtual host and user."""
    blue, green = (RabbitNode(Path(name).resolve(), name) for name in ("blue", "green"))
    for node in (blue, green):
        stack.callback(node.stop)
        node.launch()
    for node in (blue, green):
        node.wait_until_ready()
    blue.api("PUT", "vhosts/shop", {})
    blue.api("PUT", "users/shop", {"password": "secret", "tags": ""})
    blue.api("PUT", "permissions/shop/shop", {"configure": ".*", "write": ".*", "read": ".*"})
    return [blue, green]


def start_proxy(stack: ExitStack) -> None:
    words = ["--control", "control", "--config", "proxy.toml", "--workers", "1"]
    proxy = CommandProcess(
        "the proxy", words, log=Path("proxy.log"), environment={}, module="ciphermq.proxy.main"
    )
    stack.callback(proxy.stop)
    proxy.wait_for("ready on", timeout=120)


def control(command: str, **environment: str) -> None:
    print(f"$ ciphermq-proxy-ctl ./control {command}", flush=True)
    words = [sys.executable, "-m", "ciphermq.proxy.ctl", "./control", *command.split()]
    subprocess.run(words, env=os.environ | environment, check=True)


def publish(proxy: pika.URLParameters) -> None:
    with pika.BlockingConnection(proxy) as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True)
        channel.confirm_delivery()
        for order in ORDERS:
            channel.basic_publish("", "orders", order, pika.BasicProperties(delivery_mode=2))
    print("published through the proxy:", ", ".join(ORDERS))


def consume(proxy: pika.URLParameters) -> None:
    with pika.BlockingConnection(proxy) as connection:
        channel = connection.channel()
        orders = []
        while body := channel.basic_get("orders", auto_ack=True)[2]:
            orders.append(body.decode())
    print("received at the same address:", ", ".join(orders))


def main() -> None:
    with TemporaryDirectory() as directory, chdir(directory), ExitStack() as stack:
        print("starting two RabbitMQ nodes and the proxy", flush=True)
        blue, green = start_nodes(stack)
        start_proxy(stack)
        for node in (blue, green):
            control(f"backend add {node.name}1 here 127.0.0.1 {node.port}")
            control(f"farm add {node.name} round-robin {node.name}1")
        control("map farm shop blue")
        port = free_port()
        control(f"listen start {port} address 127.0.0.1")
        control("config save")

        proxy = pika.URLParameters(f"amqp://shop:secret@127.0.0.1:{port}/shop")
        publish(proxy)
        control(
            "vhost move shop --to green --state moves"
            f" --source http://{USER}@127.0.0.1:{blue.management}"
            f" --target http://{USER}@127.0.0.1:{green.management}",
            CIPHERMQ_SOURCE_PASSWORD=blue.password,
            CIPHERMQ_TARGET_PASSWORD=green.password,
        )
        blue.stop()
        print("blue is stopped")
        consume(proxy)


if __name__ == "__main__":
    try:
        main()
    except CipherMQError as error:
        sys.exit(str(error))
