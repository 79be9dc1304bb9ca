"""`ciphermq dev` runs a broker and services from an empty directory, and leaves nothing running."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import shlex
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from ciphermq import deployment
from ciphermq._common.clock import now_ms
from ciphermq.cli.dev import local_deployment, ports
from ciphermq.cli.dev.changes import watched_directories
from ciphermq.cli.dev.local_deployment import LocalDeployment
from ciphermq.cli.dev.log import MergedLog, lines_of
from ciphermq.cli.main import run
from ciphermq.errors import AuthorityError, UsageError
from ciphermq.identity.files import IdentitySettings
from ciphermq.server.settings import Address, load_server_settings
from ciphermq.server.storage.presence import is_server_absent, server_present
from ciphermq.testing.processes import free_port
from support.user.pages import ROOT
from support.user.terminals import Terminal, Terminals
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

READY = "the service is ready"

BILLING = """
import ciphermq

service = ciphermq.Service("billing", database="billing.db")

@service.handler(senders=["shop", "till", "web-*"])
def bill(order: str, db):
    import prices
    print(order.strip(), "costs", prices.PRICE)
"""

SHOP = """
import ciphermq

service = ciphermq.Service("shop", database="shop.db", url="cmq://localhost:{unused}")
"""

# It sets variables as `load_dotenv` does, first without `override` and then with it.
WITH_DOTENV = """
import os
import ciphermq

OTHER = "cmq://localhost:{unused}"
print("at the import:", os.environ.setdefault("CIPHERMQ_URL", OTHER))
os.environ.update(CIPHERMQ_URL=OTHER, CIPHERMQ_IDENTITY="production")
service = ciphermq.Service("shop", database="shop.db", url=OTHER, identity="production")

@service.on_start
def show(db):
    print("at the start:", os.environ["CIPHERMQ_URL"], os.environ["CIPHERMQ_IDENTITY"])
"""

# The service and its child hold a lock on the directory `held` for as long as they live.
WITH_A_CHILD = """
import fcntl, os, subprocess, threading
import ciphermq

os.mkdir("held")
fcntl.flock(held := os.open("held", os.O_RDONLY), fcntl.LOCK_SH)
child = subprocess.Popen(["sleep", "900"], pass_fds=[held])
service = ciphermq.Service("billing", database="billing.db")

@service.handler(senders=["shop"])
def bill(order: str, db):
    print("hanging")
    threading.Event().wait()
"""


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[Terminals]:
    environment = {"CIPHERMQ_HTTP__ADDRESS": "127.0.0.1:0", "XDG_CONFIG_HOME": str(tmp_path / "x")}
    with Terminals(tmp_path, environment) as made:
        yield made


def ready(dev: Terminal, times: int) -> Terminal:
    dev.until(lambda: dev.output.count(READY) >= times)
    return dev


def test_a_service_restarts_for_its_own_code_and_loses_no_message(terminals: Terminals) -> None:
    terminals.save("billing.py", BILLING)
    terminals.save("prices.py", "PRICE = 1")
    terminals.save("shop.py", SHOP.format(unused=free_port()))
    command = f"ciphermq dev billing shop --port {free_port()}"
    dev = ready(terminals.start(command, CIPHERMQ_URL=f"cmq://localhost:{free_port()}"), 2)
    identities = terminals.directory / "ciphermq/identities"
    assert {path.name for path in identities.iterdir()} == {"billing", "shop", "till"}
    assert "not encrypted" in dev.output
    assert "CIPHERMQ_URL" in dev.output
    (link,) = re.findall(r"http://\S+", dev.output)
    page, token = link.split("#enter=")
    with httpx.Client(base_url=page, trust_env=False, timeout=TIMEOUT) as browser:
        assert "<html" in browser.get("/").text
        headers = {"Origin": page.rstrip("/")}
        assert browser.post("/login", json={"token": token}, headers=headers).json()["key"]
    terminals.run("echo tea | ciphermq send billing - --identity till")
    dev.shows("billing | tea costs 1")

    terminals.save("prices.py", "PRICE = 2")  # which only the handler has imported
    ready(dev, 3)
    terminals.save("billing.py", BILLING + "def (")
    dev.shows("SyntaxError").shows("billing has ended")
    assert dev.output.count('File "') == 1
    terminals.run("echo milk | ciphermq send billing - --identity till")
    terminals.save("billing.py", BILLING.replace("web-*", "kiosk"))
    dev.shows("milk costs 2")
    assert "restarting shop" not in dev.output

    terminals.run("echo kept | ciphermq send kiosk - --identity shop")
    dev.process.send_signal(signal.SIGINT)
    dev.wait()
    assert all(re.match(r"(dev|broker|billing|shop) +\| ", it) for it in dev.screen.splitlines())
    again = terminals.start("ciphermq dev").shows("ready on")
    assert terminals.run("ciphermq receive --count 1 --identity kiosk") == "kept\n"
    again.stop()


def start_with_a_child(terminals: Terminals) -> Terminal:
    terminals.save("billing.py", WITH_A_CHILD)
    dev = terminals.start(
        f"ciphermq dev billing --port {free_port()}",
        PYTHONPATH=str(ROOT / "tests/support/like_macos"),
        FULL_SYNCS=os.devnull,
    ).shows(READY)
    assert not is_server_absent(terminals.directory / "held")
    return dev


def wait_until_no_process_is_left(terminals: Terminals) -> None:
    for directory in ("held", "ciphermq/server/data"):
        descriptor = os.open(terminals.directory / directory, os.O_RDONLY)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        os.close(descriptor)


@pytest.mark.long
@pytest.mark.parametrize(("name", "status"), [("SIGINT", 0), ("SIGKILL", -9)])
def test_a_signal_leaves_no_process(terminals: Terminals, name: str, status: int) -> None:
    dev = start_with_a_child(terminals)
    dev.process.send_signal(signal.Signals[name])
    dev.wait(status)
    wait_until_no_process_is_left(terminals)


@pytest.mark.long
def test_further_ctrl_cs_kill_a_handler_that_hangs(terminals: Terminals) -> None:
    dev = start_with_a_child(terminals)
    terminals.run("echo tea | ciphermq send billing - --identity shop")
    dev.shows("hanging")

    def has_ended() -> bool:
        dev.process.send_signal(signal.SIGINT)
        return is_server_absent(terminals.directory / "held")

    dev.until(has_ended)
    wait_until_no_process_is_left(terminals)


@pytest.mark.long
def test_the_log_says_when_a_slow_handler_is_killed(terminals: Terminals) -> None:
    dev = start_with_a_child(terminals)
    terminals.run("echo tea | ciphermq send billing - --identity shop")
    dev.shows("hanging").process.send_signal(signal.SIGINT)
    dev.shows("killing this process, which has not stopped in 10 seconds").wait()


@pytest.mark.long
def test_the_broker_is_that_of_the_named_deployment(terminals: Terminals) -> None:
    port = free_port()
    dev = terminals.start(f"ciphermq dev --port {port}", CIPHERMQ_HOME="elsewhere")
    dev.shows(f"ready on 127.0.0.1:{port}").stop()


@pytest.mark.long
def test_a_broker_that_cannot_start_ends_the_command(terminals: Terminals) -> None:
    with socket.create_server(("127.0.0.1", port := free_port())):
        dev = terminals.start(f"ciphermq dev billing --port {port}")
        assert dev.shows("the broker has ended").process.wait() > 0
    assert f"127.0.0.1:{port}" in dev.output


def test_ports_that_are_in_use_are_replaced(tmp_path: Path, monkeypatch) -> None:
    with socket.create_server(("127.0.0.1", port := free_port())):
        monkeypatch.setattr(local_deployment, "DEFAULT_PORT", port)
        monkeypatch.setenv("CIPHERMQ_HTTP__ADDRESS", f"127.0.0.1:{port}")
        made = LocalDeployment(tmp_path / "home", None, MergedLog([]))
        assert not made.url.endswith(f":{port}")
        assert not made.broker_environment()["CIPHERMQ_HTTP__ADDRESS"].endswith(f":{port}")
    with pytest.raises(UsageError, match=made.url):
        LocalDeployment(tmp_path / "home", port, MergedLog([]))


def test_a_page_whose_port_is_taken_moves_once(tmp_path: Path, monkeypatch) -> None:
    made = deployment.make(tmp_path / "home", now_ms=now_ms(), passphrase=None, port=free_port())
    monkeypatch.delenv(variable := "CIPHERMQ_HTTP__ADDRESS", raising=False)
    ports.move_page(made, taken := Address("127.0.0.1", free_port()))
    with socket.create_server(taken):
        pages = {
            LocalDeployment(made.home, None, MergedLog([])).broker_environment()[variable]
            for _ in range(3)
        }
    assert pages == {str(load_server_settings(made.config).http.address)} != {str(taken)}


def test_two_projects_that_start_together_get_different_ports(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(local_deployment, "DEFAULT_PORT", free_port())
    monkeypatch.setenv("CIPHERMQ_HTTP__ADDRESS", f"127.0.0.1:{free_port()}")
    for name in "ab":  # each gets the default port, since the other isn't running
        LocalDeployment(tmp_path / name, None, MergedLog([]))
    first, second = (LocalDeployment(tmp_path / name, None, MergedLog([])) for name in "ab")
    assert first.url == f"cmq://localhost:{local_deployment.DEFAULT_PORT}" != second.url
    pages = {each.broker_environment()["CIPHERMQ_HTTP__ADDRESS"] for each in (first, second)}
    assert len(pages) == 2


@pytest.mark.parametrize("with_option", [False, True], ids=["taken", "--port"])
def test_a_deployment_moves_with_its_identities(tmp_path: Path, with_option: bool) -> None:
    made = deployment.make(
        tmp_path / "home", now_ms=now_ms(), passphrase=None, port=(former := free_port())
    )
    assert run(["identity", "add", "shop", "--no-passphrase", "--home", str(made.home)]) == 0
    wanted = free_port() if with_option else None
    made.config.chmod(0o600)
    with socket.create_server(("127.0.0.1", former)):
        moved = LocalDeployment(made.home, wanted, MergedLog([]))
    port = load_server_settings(made.config).server.address.port
    assert port != former
    assert wanted in (None, port)
    assert made.config.stat().st_mode & 0o777 == 0o600
    urls = [IdentitySettings.read(each).url for each in made.identity_directories()]
    assert urls == [moved.url, f"cmq://localhost:{port}"]


def test_a_deployment_whose_own_broker_runs_keeps_its_port(tmp_path: Path) -> None:
    made = deployment.make(
        tmp_path / "home", now_ms=now_ms(), passphrase=None, port=(port := free_port())
    )
    with server_present(made.server / "data"), socket.create_server(("127.0.0.1", port)):
        assert LocalDeployment(made.home, None, MergedLog([])).url.endswith(f":{port}")


@pytest.mark.parametrize(
    ("options", "variables", "named"),
    [
        ({"passphrase": "correct horse battery"}, {}, "passphrase"),
        ({"listen": "0.0.0.0"}, {}, "server.address"),
        ({"listen": "::"}, {}, "server.address"),
        ({"hosts": ["queue.invalid"], "listen": "127.0.0.1"}, {}, "queue.invalid"),
        ({}, {"CIPHERMQ_SERVER__ADDRESS": "queue.invalid:0"}, "server.address"),
        ({}, {"CIPHERMQ_SERVER__ZMQ_ADDRESS": "0.0.0.0:0"}, "server.zmq_address"),
        ({}, {"CIPHERMQ_HTTP__ADDRESS": "0.0.0.0:0"}, "http.address"),
    ],
)
def test_a_real_deployment_is_refused(tmp_path, monkeypatch, options, variables, named) -> None:
    made = deployment.make(tmp_path / "home", now_ms=now_ms(), **{"passphrase": None, **options})
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(UsageError, match=named):
        LocalDeployment(made.home, None, MergedLog([]))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CIPHERMQ_DATABASE__HOST", "127.0.0.1"),  # it may be a tunnel
        ("CIPHERMQ_DATABASE", '{"host": "database.invalid"}'),
        ("ciphermq_engine__addresses", "rabbitmq.invalid:5672"),
        ("CIPHERMQ_STORAGE__DIRECTORY", "production/data"),
        ("CIPHERMQ_TLS__CA_CERT_PATH", "production/ca.crt"),
    ],
)
def test_another_brokers_variables_are_refused(tmp_path, monkeypatch, name, value) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(UsageError, match=name):
        LocalDeployment(tmp_path / "home", free_port(), MergedLog([]))
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize(
    ("config", "named"),
    [
        ('database.host = "localhost,database.invalid"', "database.host"),
        ('engine.addresses = ["localhost:5672", "rabbitmq.invalid:5672"]', "engine.addresses"),
    ],
)
def test_a_broker_that_stores_on_other_machines_is_refused(tmp_path, config, named) -> None:
    made = deployment.make(tmp_path / "home", now_ms=now_ms(), passphrase=None)
    made.config.write_text(config)
    with pytest.raises(UsageError, match=f"{named}.* not on loopback"):
        LocalDeployment(made.home, None, MergedLog([]))


@pytest.mark.long
def test_a_dotenv_file_redirects_no_client(terminals: Terminals) -> None:
    terminals.save("shop.py", WITH_DOTENV.format(unused=free_port()))
    dev = terminals.start(f"ciphermq dev shop --port {(port := free_port())}").shows(READY)
    assert re.search(rf"at the import: \S+:{port}\n", dev.output)
    assert re.search(rf"at the start: \S+:{port} \S+/identities/shop\n", dev.output)


def test_a_directory_with_other_files_is_refused_and_unchanged(tmp_path: Path, capsys) -> None:
    (notes := tmp_path / "notes.txt").touch()
    assert run(["dev", "--home", str(tmp_path), "--port", str(free_port())]) == 2
    assert str(tmp_path) in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == [notes]


def test_each_directory_with_code_is_watched_once(tmp_path: Path, monkeypatch) -> None:
    for name in ("app/inner", "library", "other"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "app")
    targets = ["billing.messages", "inner/shop.py:service", "../other/mail.py", "../none/a.py"]
    found = watched_directories(targets, [Path("../library")])
    assert [path.name for path in found] == ["app", "library", "other"]


async def test_any_output_is_logged_as_text_after_its_source(capsys) -> None:
    output = asyncio.StreamReader(limit=100)
    output.feed_data(b"\x1b[31mred\x1b[0m\r\na\rb\x1b[2J\n\xff\n" + b"x" * 1000)
    output.feed_eof()
    log = MergedLog(["billing"])
    async for line in lines_of(output):
        log.write("billing", line)
    expected = ["red", r"a\rb\x1b[2J", "\ufffd", "x" * 1000]
    assert capsys.readouterr().out.splitlines() == [f"billing | {line}" for line in expected]


async def test_a_lost_identity_is_reported_with_the_command_that_replaces_it(
    tmp_path: Path,
) -> None:
    home = tmp_path / "my home"
    made = LocalDeployment(home, free_port(), MergedLog([]))
    assert run(["identity", "add", "billing", "--home", str(home), "--no-passphrase"]) == 0
    shutil.rmtree(made.identity("billing"))
    with pytest.raises(AuthorityError, match="`ciphermq identity add billing --replace") as caught:
        await made.add_identities(["billing"])
    assert run(shlex.split(str(caught.value).split("`")[1])[1:]) == 0
    await made.add_identities(["billing"])
