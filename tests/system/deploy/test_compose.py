"""The Compose example keeps its containers confined, and the manual's commands for it work."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ciphermq.server.settings import ServerSettings
from support.machine.faketime import faketime_variables, needs_faketime
from support.sql.postgres import Postgres, required_binaries
from support.user.pages import commands
from support.waiting import until
from system.deploy.compose_project import (
    EXAMPLE,
    Project,
    compose_config,
    copy_example,
    services_of,
)

pytestmark = pytest.mark.extended

PAGE = "operations/containers"
LONG_RUNNING = ("web", "worker", "broker", "ca")


@pytest.fixture(scope="module")
def services(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    directory = copy_example(tmp_path_factory.mktemp("compose"))
    subprocess.run([directory / "make-secrets"], check=True)
    return services_of(directory)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with Postgres(required_binaries()) as postgres:
        made = Project(tmp_path, postgres)
        yield made
        made.kill()


@pytest.mark.parametrize("name", LONG_RUNNING)
def test_a_container_is_confined_and_supervised(services: dict[str, Any], name: str) -> None:
    service = services[name]
    assert all(int(number) > 0 for number in service["user"].split(":"))
    assert service["read_only"]
    assert service["cap_drop"] == ["ALL"]
    assert "cap_add" not in service
    assert service["init"]
    assert service["restart"] == "unless-stopped"
    assert service["healthcheck"]["test"]


def test_each_volume_belongs_to_the_one_user_who_needs_its_keys(services: dict[str, Any]) -> None:
    script = (EXAMPLE / "scripts/volumes.sh").read_text()
    owners = {volume: user for user, volume in re.findall(r"chown -R (\S+) \$(\w+)\n", script)}
    for name, volume in zip(LONG_RUNNING, ("shop", "shop", "broker", "ca"), strict=True):
        mounts = services[name]["volumes"]
        assert [each["source"] for each in mounts if each["type"] == "volume"] == [volume]
        assert owners[volume] == services[name]["user"]
    assert {name for name in services if "secrets" in services[name]} == {"ca", "setup"}
    assert services["setup"]["network_mode"] == "none"


def test_only_the_web_server_has_a_port_on_the_host(services: dict[str, Any]) -> None:
    ports = [(name, port) for name in services for port in services[name].get("ports", ())]
    assert [(name, port["host_ip"]) for name, port in ports] == [("web", "127.0.0.1")]


def test_the_stop_times_cover_the_drains(services: dict[str, Any]) -> None:
    def stop_time(name: str) -> int:
        parts = re.findall(r"(\d+)([ms])", services[name]["stop_grace_period"])
        return sum(int(number) * {"m": 60, "s": 1}[unit] for number, unit in parts)

    timeouts = re.findall(r"timeout=(\d+)", (EXAMPLE / "app/shop.py").read_text())
    assert stop_time("worker") >= max(map(int, timeouts)) + 30
    assert stop_time("broker") > ServerSettings.model_construct().server.drain_seconds
    web = services["web"]["command"]
    assert stop_time("web") > int(web[web.index("--timeout-graceful-shutdown") + 1])


def test_the_secrets_are_required_private_and_made_only_once(tmp_path: Path) -> None:
    directory = copy_example(tmp_path)
    assert "./make-secrets" in compose_config(directory).stderr

    files = [directory / ".env", directory / "secrets/ca.passphrase"]
    files[0].write_text("COMPOSE_PROJECT_NAME=staging")
    subprocess.run([directory / "make-secrets"], check=True)
    first = [file.read_text() for file in files]
    subprocess.run([directory / "make-secrets"], check=True)

    assert [file.read_text() for file in files] == first
    assert first[0].startswith("COMPOSE_PROJECT_NAME=staging\n")
    assert len(set(re.findall(r"[0-9a-f]{64}", "".join(first)))) == 3
    assert not files[0].stat().st_mode & 0o077
    assert not files[1].parent.stat().st_mode & 0o077


def follow(project: Project, heading: str) -> None:
    for line in commands(PAGE, heading):
        project.type(line)


def set_day(project: Project, day: int) -> None:
    project.clock = faketime_variables(project.directory) | {"FAKETIME": f"+{day}d"}


def order(project: Project, count: int) -> None:
    project.type(f"curl --request POST 'http://127.0.0.1:8000/orders?item=[1-{count}]'")


def assert_billed_once(project: Project, count: int) -> None:
    def billed() -> list[int]:
        invoices = json.loads(project.type("curl http://127.0.0.1:8000/invoices"))
        return [each["order"] for each in invoices]

    until(lambda: len(billed()) >= count, f"{count} invoices")
    assert billed() == list(range(1, count + 1))


def private_keys(directory: Path) -> set[bytes]:
    contents = (path.read_bytes() for path in directory.rglob("*") if path.is_file())
    return {each for each in contents if b"PRIVATE KEY" in each}


@needs_faketime
def test_orders_are_billed_once_after_a_deploy_a_renewal_and_a_restore(project: Project) -> None:
    follow(project, "Deploy")
    order(project, 20)
    assert_billed_once(project, 21)
    follow(project, "Operate")
    assert private_keys(project.volumes / "broker") == {
        (project.volumes / "broker/server/server.key").read_bytes()
    }
    project.kill()

    # The revocation list has expired by day 21, and both certificates are due for renewal.
    certificates = ["broker/server/server.crt", "shop/identity/cert.pem"]
    first = {project.volumes / name: (project.volumes / name).read_bytes() for name in certificates}
    set_day(project, 21)
    project.type("docker compose up --detach --wait")

    def ca_has_renewed_both() -> bool:
        # The CA renews when it starts. That saves the test an hour.
        project.type("docker compose stop ca")
        project.type("docker compose up --detach --wait ca")
        log = project.volumes / "ca/ca/renewal.log"
        return log.exists() and log.read_text().count('"renewed"') == 2

    until(ca_has_renewed_both, "the CA renews both certificates")

    project.type("docker compose stop worker")
    order(project, 10)
    follow(project, "Back up")
    assert_billed_once(project, 31)
    until(lambda: all(path.read_bytes() != first[path] for path in first), "new certificates")
    project.type("docker compose down --volumes")
    (project.directory / ".env").unlink()

    # The first certificates have expired by day 33.
    set_day(project, 33)
    follow(project, "Restore")
    order(project, 10)
    assert_billed_once(project, 41)


def test_a_second_backup_leaves_the_first_alone(tmp_path: Path) -> None:
    dump = tmp_path / "backup/shop.dump"
    dump.parent.mkdir()
    dump.write_text("yesterday")
    script = ["docker() { echo today; }", *commands(PAGE, "Back up")]
    subprocess.run(["sh", "-c", "\n".join(script)], cwd=tmp_path, check=True)
    assert dump.read_text() == "yesterday"


def test_setup_replaces_nothing_after_one_volume_is_lost(project: Project) -> None:
    project.type("./make-secrets")
    key = project.volumes / "shop/identity/key.pem"
    key.parent.mkdir(parents=True)
    key.write_text("the only copy")
    (project.directory / "backup/ciphermq").mkdir(parents=True)
    backup = {"type": "bind", "source": "backup", "target": "/backup"}

    for command in ("create", "restore"):
        done = project.run("setup", [command], backup)
        assert done.returncode == 1
        assert "shop/identity exists" in done.stderr
    assert [path for path in project.volumes.rglob("*") if path.is_file()] == [key]
    assert key.read_text() == "the only copy"


def test_a_byte_order_mark_does_not_make_a_second_password(tmp_path: Path) -> None:
    directory = copy_example(tmp_path)
    (directory / ".env").write_bytes(b"\xef\xbb\xbfSHOP_PASSWORD=first\r\n")
    subprocess.run([directory / "make-secrets"], check=True)
    assert services_of(directory)["worker"]["environment"]["PGPASSWORD"] == "first"


def test_setup_names_a_lost_volume_and_a_wrong_passphrase(project: Project) -> None:
    project.type("./make-secrets")
    assert project.run("setup", ["create"]).returncode == 0
    (project.volumes / "broker/server").rename(project.directory / "lost")

    done = project.run("setup", ["create"])
    assert done.returncode == 1
    assert "broker/server is missing: its volume was lost" in done.stderr

    (project.directory / "backup").mkdir()
    (project.volumes / "ca").rename(project.directory / "backup/ciphermq")
    (project.volumes / "shop").rename(project.directory / "old")
    (project.directory / "secrets/ca.passphrase").unlink()
    project.type("./make-secrets")

    backup = {"type": "bind", "source": "backup", "target": "/backup"}
    done = project.run("setup", ["restore"], backup)
    assert done.returncode == 1
    assert "is wrong" in done.stderr
    assert not [path for path in project.volumes.rglob("*") if path.is_file()]
