"""The page in a real Chromium: what people see, click and type, and what other sites can't."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import ciphermq
from ciphermq.cli.main import run
from ciphermq.protocol import envelope
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.interface import PublishRequest
from ciphermq.server.settings.values import Address
from ciphermq.testing.processes import free_port
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
from support.queues.server_rig import batch
from support.user.browser import ENTER, TAB, Browser, browser

pytestmark = [pytest.mark.slow, pytest.mark.extended]

LEFT = "\ue012"
"""WebDriver's code of the cursor key."""
EVIL = "<img src=x onerror=alert(1)>"
"""The name of a queue: any client may choose one."""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return make_deployment(tmp_path_factory.mktemp("page"), ["alice"])


@pytest.fixture(scope="module")
def broker(deployment: Deployment) -> Iterator[Broker]:
    with background_broker(deployment, http={"address": Address("127.0.0.1", free_port())}) as it:
        yield it


@pytest.fixture(scope="module")
def window() -> Iterator[Browser]:
    with browser(("site.example",)) as it:
        yield it


def declare(broker: Broker, name: str) -> None:
    loop = broker.engine._loop
    asyncio.run_coroutine_threadsafe(
        broker.engine.declare_queue(QueueSpec(name=name)), loop
    ).result(9)


async def publish(broker: Broker, queue: str, count: int) -> None:
    sealed = batch(to=queue, count=count)
    await broker.engine.publish(PublishRequest("alice", envelope.parse(sealed).header, sealed))


def address(broker: Broker, host: str = "127.0.0.1") -> str:
    return f"http://{host}:{broker.settings.http.address.port}/"


def test_the_page_updates_in_place_and_untrusted_names_stay_text(
    window: Browser, broker: Broker
) -> None:
    declare(broker, EVIL)
    window.complaints()
    window.open(address(broker))
    window.until("document.querySelectorAll('#figures dd').length > 5")
    window.click("a[href='#queues']")
    window.until("document.querySelectorAll('#tables td a').length")
    assert EVIL in window.text
    window.run("window.sameOne = true")
    declare(broker, "later")
    window.until("document.body.innerText.includes('later')")
    assert window.run("window.sameOne") is True, "the page was loaded anew"
    window.click("#tables td a[href*='img']")
    window.until("document.querySelector('h1').textContent.includes('img')")
    assert window.run("document.querySelectorAll('img').length") == 0
    assert "can't be shown" in window.text
    assert window.complaints() == []
    hosts = "[...new Set(performance.getEntriesByType('resource').map(e => new URL(e.name).host))]"
    assert window.run(hosts) == [address(broker)[7:-1]]


def test_an_administrator_puts_dead_letters_back(
    window: Browser,
    deployment: Deployment,
    broker: Broker,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    identity = deployment.load("alice")
    with ciphermq.sync.connect(broker.url, identity=identity) as alice:
        alice.register_key()
        alice.sender("alice").send("an order")
        with alice.receiver(limit=1) as messages:
            next(iter(messages)).reject("no-such-product")
    window.open(f"{address(broker)}#dead")
    window.until("document.body.innerText.includes('no-such-product')")
    assert window.run("document.querySelectorAll('#tables button').length") == 0
    assert "run ciphermq page as an administrator" in window.text
    monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
    capsys.readouterr()
    assert run(["page", "--url", broker.url, "--identity", "admin"]) == 0
    window.open(capsys.readouterr().out.strip())
    window.until("document.querySelector('#client').textContent == 'admin'")
    assert "enter" not in window.run("location.href"), "the link can be read over a shoulder"
    window.click("a[href='#dead']")
    window.until("document.querySelector('#tables button')")
    window.click("#tables button[aria-label^='Put back']")
    assert "dead.alice" in window.answer_question()
    window.until(
        "document.querySelector('#said').textContent == '1 message of dead.alice put back.'"
    )
    window.until("document.querySelectorAll('#tables button').length == 0")
    assert broker.queue("alice") == (1, 0)


def log_in(window: Browser, broker: Broker) -> None:
    window.open(f"{address(broker)}#enter={broker.server.web.make_login('admin')['token']}")
    window.until("document.querySelector('#client').textContent == 'admin'")


def test_an_administrator_purges_a_queue_whatever_its_name(window: Browser, broker: Broker) -> None:
    name = "pay $& $` $' {} ?a=b#c"
    declare(broker, name)
    asyncio.run_coroutine_threadsafe(publish(broker, name, 3), broker.engine._loop).result(30)
    log_in(window, broker)
    assert window.run("document.querySelector('#said').hidden") is False
    window.click("a[href='#queues']")
    window.until("document.querySelector('#tables td a[href*=pay]')")
    assert window.run("document.querySelector('#said').hidden"), "the banner of another view stays"
    window.click("#tables td a[href*=pay]")
    window.until("document.querySelector('#actions button')")
    window.click("#actions button.destructive")
    assert f" in {name}? " in window.answer_question()
    window.until("!document.querySelector('#said').hidden")
    assert window.run("document.querySelector('#said').textContent") == (
        f"3 messages of {name} deleted."
    )
    assert broker.queue(name) == (0, 0)
    window.click("#leave")
    window.until("document.querySelector('#actions button').disabled")
    window.open(f"{address(broker)}#queue?name=none")
    window.until("!document.querySelector('#trouble').hidden")
    assert name not in window.text, "another queue's figures stand below the error"


FIRST_CELLS = "[...document.querySelectorAll('#tables td:first-child')].map(td => td.textContent)"


def test_tables_are_sorted_and_paged(window: Browser, broker: Broker) -> None:
    names = [f"paged-{number:02}" for number in range(53)]
    for name in names:
        declare(broker, name)
    window.look_like(1280, 800)
    window.open(f"{address(broker)}#queues?filter=paged")
    window.until("document.body.innerText.includes('50 of 53')")
    window.click(".pager a[href]")
    window.until(f"{FIRST_CELLS}.join() == '{','.join(names[50:])}'")
    window.click("th a")
    window.until("document.querySelector('th').ariaSort == 'ascending'")
    assert window.run(FIRST_CELLS) == names[:50]
    window.click("th a")
    window.until(f"{FIRST_CELLS}[0] == 'paged-52'")
    window.click("#filter")
    window.press("-", "1")
    window.until(f"{FIRST_CELLS}.join() == '{','.join(names[19:9:-1])}'")
    # The browser sorts this table itself, as it does the proxy's.
    window.open(f"{address(broker)}#identities")
    window.until("document.querySelector('table[aria-label=\"The broker\"]')")
    for order, first in (("ascending", "the broker's certificate"), ("descending", "the CA's")):
        window.click("table[aria-label='The broker'] th:last-child a")
        window.until(f"document.querySelector('section:last-child [aria-sort={order}]')")
        assert window.run(FIRST_CELLS)[-3].startswith(first)


def test_a_long_name_breaks_no_other_word(window: Browser, broker: Broker) -> None:
    for name in ("long" + "x" * 246, "long.but.ordinary"):
        declare(broker, name)
    window.look_like(1100, 800)
    window.open(f"{address(broker)}#queues?filter=long")
    window.until(f"{FIRST_CELLS}.includes('long.but.ordinary')")
    broken = """[...document.querySelectorAll('#tables :is(td, td a, th a)')]
        .map(cell => cell.firstChild).filter(text => text instanceof Text)
        .flatMap(text => [...text.data.matchAll(/\\S+/g)].filter(word => {
            const range = new Range();
            range.setStart(text, word.index);
            range.setEnd(text, word.index + word[0].length);
            return range.getClientRects().length > 1;
        }).map(word => word[0].length))"""
    assert window.run(broken) == [250]
    assert (
        window.run("(wide => wide.scrollWidth - wide.clientWidth)(document.querySelector('.wide'))")
        == 0
    )


def test_a_chart_has_axes_fills_its_width_and_tells_values(window: Browser, broker: Broker) -> None:
    history, loop = broker.server.web._page.history, broker.engine._loop

    async def send_for_a_minute() -> None:
        await history.stop()
        await broker.engine.declare_queue(QueueSpec(name="charted"))
        for _ in range(7):
            await publish(broker, "charted", 100)
            await history.note()

    asyncio.run_coroutine_threadsafe(send_for_a_minute(), loop).result(30)
    window.look_like(1280, 800)
    window.complaints()
    window.open(f"{address(broker)}#queue?name=charted")
    chart = "document.querySelector('#charts figure:last-child')"
    window.until(f"document.title.startsWith('charted') && {chart}.querySelector('path')")
    texts = f"[...{chart}.querySelectorAll(arguments[0])].map(each => each.textContent)"
    assert window.run(texts, "text.value") == ["0", "200", "400", "600", "800"]
    assert len(window.run(texts, "text.moment")) >= 3
    drawn = f"{chart}.querySelector('path').getBBox().width / {chart}.clientWidth"
    assert window.run(drawn) > 0.8
    window.click("#charts figure:last-child svg")  # the pointer goes to the middle
    window.until(f"!{chart}.querySelector('.tip').hidden")
    assert window.run(texts, ".tip li") == ["ready 400", "unacked 0", "delayed 0"]
    window.press(LEFT)
    assert window.run(texts, ".tip li")[0] == "ready 300"
    assert window.complaints() == []


def test_the_page_fits_a_phone_has_two_themes_and_needs_no_mouse(
    window: Browser, broker: Broker
) -> None:
    declare(broker, "telephone")
    backs = []
    for dark in (False, True):
        window.look_like(360, 740, dark=dark)
        window.open(f"{address(broker)}#queues")
        window.until("document.querySelectorAll('#tables td').length")
        assert window.run("document.documentElement.scrollWidth") <= 360
        backs.append(window.run("getComputedStyle(document.body).backgroundColor"))
    assert len(set(backs)) == 2
    window.open(address(broker))
    window.until("document.querySelectorAll('#views a').length")
    window.press(TAB)
    assert window.run("document.activeElement.id") == "skip"
    window.press(TAB, TAB)
    assert window.run("document.activeElement.textContent") == "Queues"
    window.press(ENTER)
    window.until("document.querySelector('#views a[aria-current]').textContent == 'Queues'")
    assert window.run("document.activeElement.textContent") == "Queues", "the focus was lost"


def test_another_sites_page_gets_nothing(window: Browser, broker: Broker) -> None:
    """With DNS rebinding, a site's name resolves to 127.0.0.1 and shares the page's origin."""
    window.open(address(broker, "site.example"))
    assert "http.hosts" in window.text
    fetched = "fetch('/view/queues').then(answer => answer.status)"
    assert window.run(fetched) == 421
