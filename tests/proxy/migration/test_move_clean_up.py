"""A move removes what it has made for its own use, and names whatever it can't remove."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from ciphermq.errors import ConnectFailed, MoveError
from ciphermq.proxy.migration.aside import KEPT
from ciphermq.proxy.migration.main import REFUSED
from ciphermq.proxy.migration.management import Management
from ciphermq.proxy.migration.moved_queue import ASIDE
from support.rabbit.moving import Site

pytestmark = pytest.mark.extended


class Operators:
    """Moves a vhost as one administrator at each broker. Neither has permissions in the vhost."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.source, self.target = f"old-{site.vhost}", f"new-{site.vhost}"
        self.failing: dict[tuple[str, ...], type[Exception]] = {}
        """The requests that fail, by their method and the beginning of their path."""

    async def move(self, *words: str, expect: int = 0) -> str:
        site, file = self.site, str(self.site.state.with_name("password"))
        return await site.move(
            *words,
            *("--source", f"http://{self.source}@127.0.0.1:{site.blue.node.management}"),
            *("--target", f"http://{self.target}@127.0.0.1:{site.green.node.management}"),
            *("--source-password-file", file, "--target-password-file", file),
            expect=expect,
        )

    def permitted(self) -> list[str]:
        """Return the administrators who have permissions in the vhost, at either broker."""
        return [
            user
            for vhost in (self.site.blue, self.site.green)
            for user in (self.source, self.target)
            if vhost.node.api("GET", f"permissions/{vhost.quoted}/{user}") is not None
        ]


@pytest.fixture
def operators(site: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[Operators]:
    made, ask = Operators(site), Management.ask

    async def ask_or_fail(api: Management, *request: str, **more: Any) -> Any:
        for start, error in made.failing.items():
            if request[: len(start)] == start:
                raise error("out of order")
        return await ask(api, *request, **more)

    monkeypatch.setattr(Management, "ask", ask_or_fail)
    site.state.with_name("password").write_text("operator")
    login = {"password": "operator", "tags": "administrator"}
    site.blue.node.api("PUT", f"users/{made.source}", login)
    site.green.node.api("PUT", f"users/{made.target}", login)
    site.queue("kept")
    yield made
    for node in (site.blue.node, site.green.node):
        for user in (made.source, made.target):
            node.api("DELETE", f"users/{user}")


def left_behind(output: str) -> list[str]:
    return [line for line in output.splitlines() if line.startswith("Left behind")]


async def test_failed_steps_are_named_and_the_other_steps_still_run(
    site: Site, operators: Operators
) -> None:
    await site.fill("kept", 3)
    blue, quoted = site.blue.node, site.blue.quoted
    stuck, free = f"{ASIDE}a", f"{ASIDE}b"
    for name in (stuck, free):
        blue.api("PUT", f"exchanges/{quoted}/{name}", {"type": "fanout"})
    for prefix in (ASIDE, KEPT):
        blue.api("PUT", f"vhosts/{prefix}{quoted}", {})
    operators.failing = {
        ("DELETE", "exchanges", site.vhost, stuck): MoveError,
        ("DELETE", "vhosts", ASIDE + site.vhost): ConnectFailed,
    }

    exchange, *vhosts = left_behind(await operators.move("--to", "green"))

    assert all(each in exchange for each in (repr(stuck), "farm blue", "out of order"))
    assert vhosts
    assert all(repr(ASIDE + site.vhost) in each for each in vhosts)
    assert blue.api("GET", f"exchanges/{quoted}/{free}") is None
    assert blue.api("GET", f"vhosts/{KEPT}{quoted}") is None
    assert operators.permitted() == []
    assert site.green.node.api("GET", f"users/{operators.source}") is None
    assert site.green.counts() == {"kept": 3}

    operators.failing = {}
    assert left_behind(await operators.move("--to", "green")) == []
    assert blue.api("GET", f"exchanges/{quoted}/{stuck}") is None
    assert blue.api("GET", f"vhosts/{ASIDE}{quoted}") is None
    await operators.move("--to", "green", expect=REFUSED)


@pytest.mark.parametrize("next_run", [("--to", "green"), ("--back",)], ids=["again", "back"])
async def test_permissions_that_stay_are_named_and_revoked_by_the_next_run(
    site: Site, operators: Operators, next_run: tuple[str, ...]
) -> None:
    operators.failing = {("DELETE", "permissions"): MoveError}
    output = await operators.move("--to", "green", "--json")
    at_source, at_target = json.loads(output.splitlines()[0])["leftovers"]
    assert repr(operators.source) in at_source
    assert repr(operators.target) in at_target
    assert operators.permitted() == [operators.source, operators.target]

    # The next run must also cope with permissions that were revoked by hand.
    site.blue.node.api("DELETE", f"permissions/{site.blue.quoted}/{operators.source}")
    operators.failing = {}
    assert left_behind(await operators.move(*next_run)) == []
    assert operators.permitted() == []


async def test_a_move_that_fails_early_revokes_its_permissions_or_names_them(
    site: Site, operators: Operators
) -> None:
    operators.failing = {
        ("POST", "definitions", site.vhost): MoveError,
        ("DELETE", "permissions", site.vhost, operators.source): MoveError,
    }
    output = await operators.move("--to", "green", expect=REFUSED)
    assert repr(operators.source) in output
    assert operators.permitted() == [operators.source]
    assert (site.farm, site.paused) == ("blue", False)
