"""A vhost at one node, behind the real proxy, and ``vhost move`` as an operator calls it."""

from __future__ import annotations

import asyncio
import io
import json
import os
import secrets
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

import pika

from ciphermq.proxy.migration import main
from ciphermq.proxy.migration.arguments import SOURCE_VARIABLE, TARGET_VARIABLE
from ciphermq.proxy.migration.aside import KEPT, LEFT
from ciphermq.proxy.migration.main import DONE
from ciphermq.proxy.migration.moved_queue import ASIDE, temporary_name
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import Node, Vhost
from support.released import environment

CTL = Path(sys.executable).with_name("ciphermq-proxy-ctl")


class Site:
    """A vhost at a blue node, behind a proxy, with a green node beside it."""

    def __init__(self, proxy: Proxy, port: int, blue: Vhost, green: Node, state: Path) -> None:
        self.proxy = proxy
        self.blue = blue
        self.green = Vhost(green, blue.name)
        self.vhost = blue.name
        self.state = state
        self.port = port
        self.user = f"app-{blue.name}"
        self._password = secrets.token_hex(8)
        proxy("MAP", "FARM", self.vhost, "blue")
        # Only the old broker knows this user, so the move has to copy it.
        user = {"password": self._password, "tags": ""}
        blue.node.api("PUT", f"users/{self.user}", user)
        rights = {"configure": ".*", "write": ".*", "read": ".*"}
        blue.node.api("PUT", f"permissions/{blue.quoted}/{self.user}", rights)

    def close(self) -> None:
        """Leave nothing behind."""
        self.proxy("MAP", "UNMAP", self.vhost)
        self.proxy("VHOST", "UNPAUSE", self.vhost)
        for node in (self.blue.node, self.green.node):
            node.api("DELETE", f"users/{self.user}")
            node.api("DELETE", f"vhosts/{self.blue.quoted}")
            # A stopped move keeps its temporary vhosts, and later tests check that a node has none.
            for prefix in (ASIDE, KEPT, LEFT):
                temporary = Vhost(node, temporary_name(prefix, self.vhost))
                node.api("DELETE", f"vhosts/{temporary.quoted}")

    @property
    def url(self) -> str:
        """Where applications connect to."""
        return f"amqp://{self.user}:{self._password}@127.0.0.1:{self.port}/{self.blue.quoted}"

    def queue(self, name: str, *, at: Vhost | None = None, **more: Any) -> None:
        vhost = at or self.blue
        vhost.node.api("PUT", f"queues/{vhost.quoted}/{name}", {"durable": True} | more)

    @property
    def farm(self) -> str:
        """Where the vhost is mapped to."""
        target: dict[str, str] = self.proxy.json("MAP", "PRINT")["vhosts"][self.vhost]
        return target["farm"]

    @property
    def paused(self) -> bool:
        vhosts: dict[str, dict[str, bool]] = self.proxy.json("VHOST", "PRINT")
        return vhosts.get(self.vhost, {}).get("paused", False)

    # --- the command ----------------------------------------------------------------------------

    def _arguments(self, words: Sequence[str]) -> list[str]:
        blue, green = self.blue.node, self.green.node
        return [
            *(self.vhost, "--state", str(self.state)),
            *("--source", f"http://{blue.user}@127.0.0.1:{blue.management}"),
            *("--target", f"http://{green.user}@127.0.0.1:{green.management}"),
            *words,
        ]

    @property
    def _passwords(self) -> dict[str, str]:
        return {SOURCE_VARIABLE: self.blue.node.password, TARGET_VARIABLE: self.green.node.password}

    async def start(
        self, *words: str, code: Path | None = None, through_ctl: bool = False
    ) -> Process:
        """Start the command as a process. `code` is another release's `src`."""
        socket = str(self.proxy.socket)
        if code is not None:
            program = [sys.executable, "-m", "ciphermq.proxy.ctl", socket, "vhost", "move"]
        elif through_ctl:
            program = [str(CTL), socket, "vhost", "move"]
        else:  # what the control program executes; this can be preloaded
            program = [sys.executable, "-m", main.__name__, socket]
        return await asyncio.create_subprocess_exec(
            *(*program, *self._arguments(words)),
            env=(os.environ if code is None else environment(code)) | self._passwords,
            stdout=PIPE,
            stderr=PIPE,
            start_new_session=True,
        )

    async def move_as_process(self, *words: str, expect: int = DONE) -> str:
        """Like `move`, for tests whose own work would hold up the event loop."""
        process = await self.start(*words, through_ctl=True)
        out, err = await process.communicate()
        return self._checked(out.decode() + err.decode(), process.returncode, expect)

    async def move(self, *words: str, expect: int = DONE, socket: Path | None = None) -> str:
        """Run the command in this process. Return its result, followed by its progress lines."""
        handlers = {each: signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGHUP)}
        with (
            mock.patch.dict(os.environ, self._passwords),
            redirect_stdout(io.StringIO()) as out,
            redirect_stderr(io.StringIO()) as err,
        ):
            try:
                code = await main.run(socket or self.proxy.socket, self._arguments(words))
            finally:
                for number, handler in handlers.items():
                    asyncio.get_running_loop().remove_signal_handler(number)
                    signal.signal(number, handler)
        return self._checked(out.getvalue() + err.getvalue(), code, expect)

    def _checked(self, text: str, code: int | None, expect: int) -> str:
        assert code == expect, text
        for password in self._passwords.values():
            assert password not in text
        return text

    def record(self) -> dict[str, Any]:
        (path,) = self.state.glob("*.json")
        found: dict[str, Any] = json.loads(path.read_text())
        return found

    async def seen(self, process: Process, text: str) -> str:
        """Read a move's output until it contains `text` or the process ends, and return the
        output."""
        assert process.stderr is not None
        said = ""
        while text not in said and (line := await process.stderr.readline()):
            said += line.decode()
        return said

    # --- messages -------------------------------------------------------------------------------

    async def fill(self, queue: str, count: int) -> None:
        """Numbered messages, persistent and confirmed, in a queue of the blue node."""
        await asyncio.to_thread(self._fill, queue, count)

    def _fill(self, queue: str, count: int) -> None:
        properties = pika.BasicProperties(delivery_mode=2)
        with pika.BlockingConnection(pika.URLParameters(self.blue.node.url(self.vhost))) as link:
            channel = link.channel()
            for number in range(count):
                if number == count - 1:  # a queue stores in order, so one confirm covers all
                    channel.confirm_delivery()
                channel.basic_publish("", queue, b"%d" % number, properties)
