"""``ciphermq service install`` on a server with a history: deploys, other units, root's trials."""

from __future__ import annotations

import itertools
import os
import shlex
import shutil
import site
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.cli.systemd import changeable_code, units
from ciphermq.cli.systemd.database_handover import DatabaseHandover
from ciphermq.testing.processes import CommandProcess, free_port
from support.queues.deployment import make_deployment
from support.user.systemd import USER
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

BILLING = 'import ciphermq\nservice = ciphermq.Service("billing", database="billing.db")\n'
BROKER = "broker --config {top}/deployment/server/config.toml"
PROXY = "proxy --config {top}/proxy/proxy.toml"
PROGRAMS = ["billing", BROKER, pytest.param(PROXY, marks=pytest.mark.needs("proxy"))]


@pytest.fixture
def top(monkeypatch):
    """A directory that every user can enter, with a deployment and the first release."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        top = Path(name).resolve()
        top.chmod(0o755)
        make_deployment(top, ["billing", "shop"], port=free_port()).home.rename(top / "deployment")
        (top / "releases/1/app").mkdir(parents=True)
        (top / "releases/1/app/billing.py").write_text(BILLING)
        monkeypatch.chdir(top / "releases/1/app")
        monkeypatch.setenv("CIPHERMQ_HOME", str(top / "deployment"))
        monkeypatch.setenv("XDG_CONFIG_HOME", str(top / "config"))
        yield top


@pytest.fixture
def systemctl(top, monkeypatch):
    """A script in the place of systemctl, so that ``--now`` takes each step but starts nothing."""
    script = top / "bin/systemctl"
    script.parent.mkdir()
    script.write_text("#!/bin/sh\n")
    script.chmod(0o755)
    monkeypatch.setenv("PATH", str(script.parent), prepend=os.pathsep)
    # The tests' Python may be in a home directory, which the unit's user can't enter.
    monkeypatch.setattr(units, "unreachable", lambda *_, **__: None)
    return script


def make_service_database(name):
    with closing(sqlite3.connect(name)) as db:
        db.execute("CREATE TABLE ciphermq_outbox (id)")


def install(top, program, user=USER):
    words = program.format(top=top).split()
    return run(["service", "install", *words, "--user", user, "--directory", str(top)])


def printed_steps(capsys):
    return [line.strip() for line in capsys.readouterr().out.splitlines() if line.startswith("  ")]


def give_files(capsys):
    for step in printed_steps(capsys):
        if step.startswith(("chown", "chmod", "install")):
            subprocess.run(shlex.split(step), check=True)


@pytest.mark.parametrize(
    "storage", ["", "deployment", "deployment/ca", "deployment/identities", "deployment/admin"]
)
def test_the_broker_gets_no_directory_with_other_keys(top, capsys, monkeypatch, storage):
    monkeypatch.setenv("CIPHERMQ_STORAGE__DIRECTORY", str(top / storage))
    assert install(top, BROKER) == 2
    said = capsys.readouterr()
    assert f"keys in {top}/deployment/" in said.err
    assert not said.out
    assert not list(top.glob("*.service"))
    assert run(["config", "check"]) == 0
    assert f"keys in {top}/deployment/" in capsys.readouterr().err


def test_a_configuration_beside_the_ca_is_refused(top, capsys):
    (top / "deployment/config.toml").touch()
    assert install(top, "broker --config {top}/deployment/config.toml") == 2
    assert f"keys in {top}/deployment/" in capsys.readouterr().err


def test_the_broker_gets_a_ca_key_only_if_its_configuration_allows_that(top, monkeypatch):
    shutil.copy(top / "deployment/ca/ca.key", top / "deployment/server")
    assert install(top, BROKER) == 2
    monkeypatch.setenv("CIPHERMQ_TLS__ALLOW_AUTHORITY_KEY", "true")
    assert install(top, BROKER) == 0


@as_root
def test_a_service_gets_no_state_directory_with_another_users_keys(top, capsys, monkeypatch):
    assert run(["keys", "schedule", "--all"]) == 0
    for name in ("billing", "shop"):
        assert run(["identity", "mount", name, f"{top}/{name}", "--state", f"{top}/state"]) == 0
    monkeypatch.setenv("CIPHERMQ_IDENTITY", f"{top}/billing")
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", f"{top}/state")
    capsys.readouterr()
    assert install(top, "billing", "daemon") == 0
    give_files(capsys)
    assert install(top, "billing", "daemon") == 0
    assert install(top, "billing", "nobody") == 2
    assert f"keys in {top}/state/" in capsys.readouterr().err


@as_root
@pytest.mark.parametrize("change", ["chown nobody", "chmod o+w"])
@pytest.mark.parametrize("part", ["", "bin/python", "packages", "packages/library/module.py"])
def test_the_timer_warns_of_code_that_another_user_can_change(
    top, capsys, monkeypatch, part, change
):
    venv = top / "venv"
    for file in (venv / "bin/python", venv / "packages/library/module.py"):
        file.parent.mkdir(parents=True)
        file.touch()
    monkeypatch.setattr(sys, "executable", str(venv / "bin/python"))
    monkeypatch.setattr(site, "getsitepackages", lambda: [str(venv / "packages")])
    if (path := changeable_code.find(venv / "bin/python", "root")) is not None:
        assert not path.is_relative_to(top)
        pytest.skip(f"another user can change {path}, which is part of this installation")
    assert run(["ca", "enrol", "--server"]) == 0
    subprocess.run([*change.split(), venv / part], check=True)
    assert install(top, "renewal") == 0
    assert f"through {venv / part}:" in capsys.readouterr().err


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize(
    ("link", "pwd"), [("live", "{top}/live/app"), ("current", ""), ("current", "/")]
)
def test_a_unit_follows_the_link_to_the_next_release(top, monkeypatch, program, link, pwd):
    (top / link).symlink_to("releases/1")
    monkeypatch.setenv("PWD", pwd.format(top=top))
    monkeypatch.setattr(sys, "executable", f"{top}/releases/1/venv/bin/python")
    assert install(top, program) == 0
    (text,) = map(units.read, top.glob("*.service"))
    assert f"ExecStart={top}/{link}/venv/bin/python " in text
    assert "releases/1" not in text


def test_an_installation_from_the_release_itself_names_the_link(top, capsys, monkeypatch):
    (top / "current").symlink_to("releases/1")
    monkeypatch.setenv("PWD", str(Path.cwd()))
    assert install(top, "billing") == 0
    assert f"{top}/current/app" in capsys.readouterr().err


@as_root
def test_a_unit_does_not_follow_a_link_that_a_stranger_has_made(top):
    (top / "current").symlink_to("releases/1")
    os.lchown(top / "current", 12345, 12345)
    assert install(top, "billing") == 0
    assert "/current" not in units.read(top / "ciphermq-billing.service")


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("user", [USER, "daemon"])
def test_a_repeated_installation_replaces_the_running_process(top, capsys, program, user):
    assert install(top, f"{program} --name first") == 0
    assert "restart" not in capsys.readouterr().out
    assert install(top, f"{program} --name first", user) == 0
    steps = printed_steps(capsys)
    assert steps[-3:-1] == ["systemctl daemon-reload", "systemctl try-restart first"]
    assert (steps[0] == "systemctl stop first") == (user != USER)
    assert install(top, f"{program} --name second", user) == 0
    assert "systemctl disable --now first" in capsys.readouterr().err


@as_root
@pytest.mark.parametrize("end", [CommandProcess.stop, CommandProcess.kill])
def test_the_units_users_get_what_root_has_left_from_its_trials(top, systemctl, monkeypatch, end):
    subprocess.run(["chown", "-R", "nobody", "."], check=True)
    variables = {"CIPHERMQ_HOME": f"{top}/deployment", "CIPHERMQ_LOGGING__DIRECTORY": f"{top}/logs"}
    trials = [
        CommandProcess(words[0], words, log=top / "output", environment=variables)
        for words in (["run", "billing"], ["server"])
    ]
    try:
        trials[0].wait_for("the service is ready", TIMEOUT)
    finally:
        for trial in trials:
            end(trial)
    with closing(sqlite3.connect("unrelated.db")) as db:
        db.execute("CREATE TABLE secrets (text)")

    monkeypatch.setenv("CIPHERMQ_LOGGING__DIRECTORY", f"{top}/logs")
    assert install(top, f"{BROKER} --now", "daemon") == install(top, "billing --now", "nobody") == 0
    for pattern, owner in {
        "logs/*": "daemon",
        "deployment/server/**/*": "daemon",
        "deployment/identities/billing/**/*": "nobody",
        "releases/1/app/billing.db*": "nobody",
        "releases/1/app/unrelated.db": "root",
        "deployment/ca/*": "root",
    }.items():
        assert {path.owner() for path in top.glob(pattern)} == {owner}, pattern


@as_root
@pytest.mark.parametrize("owner", ["root", "nobody"])
@pytest.mark.parametrize(
    "statement",
    [
        "CREATE TABLE ciphermq_outbox (id)",
        "CREATE TABLE django_migrations AS SELECT 'ciphermq' AS app, '0001_initial' AS name",
    ],
)
def test_a_service_gets_its_database_with_all_lock_files(top, systemctl, owner, statement):
    with closing(sqlite3.connect("db.sqlite3")) as db:
        db.execute(statement)
    for suffix in ("relay", "claims", "handlers"):
        Path(f"db.sqlite3.{suffix}").touch(0o600)
    shutil.chown(".", "nobody")
    shutil.chown("db.sqlite3", owner)
    assert install(top, "billing --now", "nobody") == 0
    assert {path.owner() for path in Path().glob("db.*")} == {"nobody"}


@as_root
@pytest.mark.parametrize("owner", ["root", "nobody"])
def test_root_keeps_a_secret_that_is_named_like_a_databases_file(top, systemctl, owner):
    make_service_database("app.db")
    for suffix in ("-wal", "-shm", "-journal", ".lock", ".relay", ".claims", ".handlers"):
        Path(f"app.db{suffix}").write_text("PASSWORD=secret\n")
    shutil.chown(".", "nobody")
    shutil.chown("app.db", owner)
    assert install(top, "billing --now", "nobody") == 0
    assert {path.owner() for path in Path().glob("app.db?*")} == {"root"}


@as_root
def test_root_keeps_another_database_although_the_users_file_names_our_tables(top, systemctl):
    with closing(sqlite3.connect("unrelated.db")) as db:
        db.execute("CREATE TABLE secrets (text)")
    Path("unrelated.db-journal").write_bytes(bytes(8) + b"ciphermq_outbox")
    for name in (".", "unrelated.db-journal"):
        shutil.chown(name, "nobody")
    assert install(top, "billing --now", "nobody") == 0
    assert Path("unrelated.db").owner() == "root"


@as_root
def test_without_now_roots_database_is_named_in_a_warning_and_in_no_command(top, capsys):
    make_service_database("app.db")
    shutil.chown(".", "nobody")
    assert install(top, "billing", "nobody") == 0
    said = capsys.readouterr()
    assert "app.db" not in said.out
    assert "app.db" in said.err
    assert Path("app.db").owner() == "root"


@as_root
def test_a_database_is_checked_only_after_the_former_unit_has_stopped(top, systemctl):
    make_service_database("app.db")
    Path("app.db.lock").touch()
    Path("secret").write_text("PASSWORD=secret\n")
    shutil.chown(".", "nobody")
    assert install(top, "billing", "root") == 0
    systemctl.write_text("#!/bin/sh\n[ $1 != stop ] || mv secret app.db.lock\n")
    assert install(top, "billing --now", "nobody") == 0
    assert Path("app.db").owner() == "nobody"
    assert Path("app.db.lock").owner() == "root"


def hand_over_with_a_rename(moment, source, target):
    """Rename a file before the handover's system call number `moment`, if there are so many."""
    calls = itertools.count()

    def before_call(_frame, event, function):
        if event == "c_call" and function.__module__ == "posix" and next(calls) == moment:
            source.rename(target)

    sys.setprofile(before_call)
    try:
        DatabaseHandover("nobody").run()
    finally:
        sys.setprofile(None)


@as_root
@pytest.mark.parametrize("name", ["app.db", "app.db.lock"])
@pytest.mark.parametrize("bring", [os.rename, os.link, os.symlink])
def test_root_keeps_a_secret_that_replaces_a_databases_file_at_any_moment(top, bring, name):
    make_service_database(top / "template.db")
    shutil.chown(".", "nobody")
    replacement = top / "replacement"
    for moment in itertools.count():
        for file in Path().iterdir():
            file.unlink()
        shutil.copy(top / "template.db", "app.db")
        Path("app.db.lock").touch()
        with (top / "secret").open("wb", buffering=0) as secret:
            secret.write(b"PASSWORD=secret\n")
            bring(secret.name, replacement)
            hand_over_with_a_rename(moment, replacement, name)
            assert os.fstat(secret.fileno()).st_uid == 0, moment
        if replacement.exists():
            break
    assert moment > 10
    assert Path(name).owner() == "nobody"


@pytest.mark.parametrize("program", ["billing", BROKER])
def test_a_unit_restarts_a_program_that_sighup_has_ended(top, program):
    assert install(top, program) == 0
    (text,) = map(units.read, top.glob("*.service"))
    assert units.setting(text, "RestartForceExitStatus") == "SIGHUP"


def test_a_shared_log_directory_keeps_its_owner(top, capsys, monkeypatch):
    monkeypatch.setenv("CIPHERMQ_LOGGING__DIRECTORY", str(top))
    assert install(top, BROKER, "daemon") == 0
    said = capsys.readouterr()
    assert f"chown -R daemon: {top}/deployment/server\n" in said.out
    assert "logging.directory" in said.err
