"""A broker refuses to start without a part of its state, until an operator accepts the loss."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

from ciphermq._common import disk
from ciphermq._common.limits import KIB
from ciphermq.cli.broker import archive, serve
from ciphermq.cli.main import run
from ciphermq.errors import CatalogError, CipherMQError, ConfigError, JournalDamaged
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.journal import removal
from ciphermq.server.monitoring.logs import start_logging
from ciphermq.server.settings import check_files, load_server_settings
from ciphermq.server.storage import marker
from ciphermq.server.storage.inspection import check_before_start
from ciphermq.server.storage.move_note import MoveFile
from ciphermq.server.storage.presence import server_present
from cli.stored import run_json
from support.machine.small_disk import small_disk
from support.queues.deployment import make_deployment
from support.queues.engine_kit import batch
from support.released import environment
from support.sql.postgres import PASSWORD, USER, Postgres, required_binaries

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]
BATCHES = 40


def start(server: Path) -> list[str]:
    """Start the broker of a server's directory and stop it; return its warnings."""
    config = server / "config.toml"
    settings = load_server_settings(config)
    check_files(settings, config)
    settings = settings.model_copy(
        update={"http": settings.http.model_copy(update={"address": None})}
    )
    logs = start_logging(settings.logging.model_copy(update={"console": False}))
    log = server / "logs" / "info.log"
    before = log.stat().st_size if log.exists() else 0
    hang_up = signal.getsignal(signal.SIGHUP)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(serve, "_tune_gc", lambda: signal.raise_signal(signal.SIGTERM))
            patch.setattr(serve, "_print_ready", lambda *_, **__: None)
            serve.serve(settings, logs, config, as_json=False, attended=False)
    finally:
        logs.stop()
        signal.signal(signal.SIGHUP, hang_up)
    lines = map(json.loads, log.read_bytes()[before:].splitlines())
    return [line["message"] for line in lines if line["level"] == "WARNING"]


def fill(journal: Path) -> None:
    """Several segments, and a checkpoint."""

    async def publish() -> None:
        store = StoreOptions(segment_size=32 * KIB, reserve=0)
        engine = EmbeddedEngine(journal, options=EmbeddedOptions(store=store, checkpoint=8))
        await engine.start()
        await engine.declare_queue(QueueSpec("q"))
        for _ in range(BATCHES):
            await engine.publish(batch(size=2 * KIB))
        await engine.stop()

    asyncio.run(publish())


def waiting(server: Path) -> int:
    journal = load_server_settings(server / "config.toml").storage.journal_directory

    async def count() -> int:
        engine = EmbeddedEngine(journal, options=EmbeddedOptions(store=StoreOptions(reserve=0)))
        await engine.start()
        try:
            return sum(info.messages_ready + info.messages_delayed for info in engine.queues())
        finally:
            await engine.stop()

    return asyncio.run(count())


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state" / "ciphermq"


@pytest.fixture(scope="module")
def used(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """The directories of two servers that have run, and have messages."""
    servers = [make_deployment(tmp_path_factory.mktemp("used")).server_dir for _ in range(2)]
    for server in servers:
        fill(server / "data" / "journal")
        start(server)
    return servers


@pytest.fixture
def server(used: list[Path], tmp_path: Path) -> Path:
    return Path(shutil.copytree(used[0], tmp_path / "server"))


def remove(path: Path) -> None:
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def segment(server: Path, index: int) -> str:
    return str(sorted(server.glob("data/journal/segment-*"))[index].relative_to(server))


def files(server: Path) -> dict[Path, bytes]:
    """All but caches."""
    found = (path for path in (server / "data").rglob("*") if path.is_file())
    kept = (path for path in found if path.parent.name != "index" and ".db-" not in path.name)
    return {path: path.read_bytes() for path in kept if path.parent.name != "audit"}


Damage = Callable[[Path, Path], object]
"""Called with a part, and the same part of another server."""
DAMAGES: dict[str, Damage] = {
    "deleted": lambda part, _: remove(part),
    "emptied": lambda part, _: part.write_bytes(b""),
    "garbled": lambda part, _: part.write_bytes(b"garbled " * 1000),
    "swapped": lambda part, other: (
        remove(part),
        (shutil.copytree if other.is_dir() else shutil.copy)(other, part),
    ),
}


@pytest.mark.parametrize(
    ("part", "damage", "error", "left"),
    [
        (0, "deleted", JournalDamaged, range(1, BATCHES)),
        (-1, "deleted", JournalDamaged, range(1, BATCHES)),
        (-1, "emptied", JournalDamaged, range(1, BATCHES)),
        ("data/journal", "deleted", JournalDamaged, [0]),
        ("data/journal", "swapped", JournalDamaged, [BATCHES]),
        ("data/journal/bounds", "deleted", JournalDamaged, [BATCHES]),
        ("data/journal/bounds", "garbled", JournalDamaged, [BATCHES]),
        ("data/storage.marker", "garbled", JournalDamaged, [BATCHES]),
        ("data/catalog.db", "deleted", CatalogError, [BATCHES]),
        ("data/catalog.db", "emptied", CatalogError, [BATCHES]),
        ("data/catalog.db", "garbled", CatalogError, [BATCHES]),
        ("data/catalog.db", "swapped", CatalogError, [BATCHES]),
        ("at-rest.key", "deleted", ConfigError, [BATCHES]),
        ("at-rest.key", "swapped", CatalogError, [BATCHES]),
        ("data", "swapped", JournalDamaged, [BATCHES]),
    ],
)
def test_a_lost_part_is_named_until_its_loss_is_accepted(
    used: list[Path],
    server: Path,
    capsys: Capture,
    part: int | str,
    damage: str,
    error: type[CipherMQError],
    left: range,
) -> None:
    name = segment(server, part) if isinstance(part, int) else part
    DAMAGES[damage](server / name, used[1] / name)
    before = files(server)
    for _ in range(2):
        with pytest.raises(error) as refusal:
            start(server)
        assert str(server / name) in str(refusal.value)
    assert files(server) == before
    status, found = run_json(capsys, "journal", "verify", server)
    assert status == 6
    assert any(each["path"].startswith(str(server / name)) for each in found["problems"])
    assert run(["backup", str(server), str(server.with_name("backup"))]) == 6
    assert run(["journal", "start-empty", str(server)]) == 2
    assert run(["journal", "repair", str(server)]) == 2, "it asks first"

    status, done = run_json(capsys, "journal", "repair", server, "--yes")

    assert (status, done["changed"]) == (0, True)
    assert any(each["path"].startswith(str(server / name)) for each in done["lost"])
    start(server)
    assert waiting(server) in left
    assert (server / "data" / "catalog.db").exists()
    remove(server / "data")
    with pytest.raises(JournalDamaged):  # the next loss is noticed again
        start(server)


def test_a_catalog_whose_key_is_lost_is_kept(server: Path) -> None:
    catalog = (server / "data" / "catalog.db").read_bytes()
    remove(server / "at-rest.key")
    assert run(["journal", "repair", str(server / "config.toml"), "--yes"]) == 0
    assert (server / "data" / "damaged-catalog-1" / "catalog.db").read_bytes() == catalog


@pytest.mark.parametrize(
    "part", ["data/journal/index", "data/storage.marker", "data/journal/reserve"]
)
def test_what_follows_from_the_rest_is_made_anew(server: Path, part: str) -> None:
    remove(server / part)
    assert run(["journal", "verify", str(server)]) == 0
    start(server)
    assert waiting(server) == BATCHES


def test_the_checkpoint_of_another_journal_is_not_used(used: list[Path], server: Path) -> None:
    fill(server / "data" / "journal")
    DAMAGES["swapped"](server / "data/journal/index", used[1] / "data/journal/index")
    assert any("checkpoint" in warning for warning in start(server))
    assert waiting(server) == 2 * BATCHES


def test_a_repair_discards_the_checkpoint_that_names_lost_batches(server: Path) -> None:
    fill(server / "data" / "journal")  # a checkpoint that fits these very files
    remove(server / segment(server, 0))
    assert run(["journal", "repair", str(server / "data" / "journal"), "--yes"]) == 0
    assert BATCHES < waiting(server) < 2 * BATCHES


def test_nothing_is_accepted_beneath_a_running_broker(server: Path, capsys: Capture) -> None:
    remove(server / "data" / "catalog.db")
    with server_present(server / "data"):
        status, said = run_json(capsys, "journal", "repair", server, "--yes")
    assert (status, said["error"]) == (6, "journal-in-use")


# --- a volume that is not mounted -----------------------------------------------------------------


def unmount(server: Path) -> Path:
    volume = (server / "data").rename(server.with_name("volume"))
    (server / "data").mkdir()
    return volume


def test_an_empty_data_directory_takes_one_command(server: Path, capsys: Capture) -> None:
    unmount(server)
    command = f"ciphermq journal start-empty {server / 'config.toml'}"
    with pytest.raises(JournalDamaged, match=command):
        start(server)
    assert list((server / "data").iterdir()) == []
    assert run(["journal", "verify", str(server)]) == 6
    assert command in capsys.readouterr().out
    status, said = run_json(capsys, "journal", "repair", server, "--yes")
    assert status == 6
    assert command in said["message"]
    assert run(command.split()[1:]) == 0
    assert start(server) == []
    remove(server / "data")
    with pytest.raises(JournalDamaged):
        start(server)


@pytest.mark.parametrize("listed", ["kept", "deleted", "damaged"])
def test_start_empty_reserves_the_names_of_the_list(
    server: Path, capsys: Capture, listed: str
) -> None:
    (path,) = server.glob("storage-*.names")
    if listed != "kept":
        path.unlink() if listed == "deleted" else path.write_text("{")
    for _ in range(2):  # a second loss comes before any name is back
        remove(server / "data")
        status, said = run_json(capsys, "journal", "start-empty", server)
        assert (status, said["complete"], said["names"]) == (0, *[listed == "kept"] * 2)
        start(server)
    awaited = json.loads((server / "data" / "recovery.json").read_text())
    assert awaited.get("queues") == ({"q": ""} if listed == "kept" else None)
    assert awaited["since_ms"] > 0


def test_a_start_empty_that_was_not_used_ends_with_the_next_start(server: Path) -> None:
    volume = unmount(server)
    assert run(["journal", "start-empty", str(server)]) == 0
    beneath = (server / "data").rename(server.with_name("beneath the volume"))
    volume.rename(server / "data")
    start(server)
    remove(server / "data")
    beneath.rename(server / "data")
    with pytest.raises(JournalDamaged, match="start-empty"):
        start(server)


def test_a_kill_while_the_catalog_is_made_is_no_loss(tmp_path: Path) -> None:
    """Before it has a write-ahead log, SQLite leaves a journal that must be rolled back."""
    server = make_deployment(tmp_path).server_dir
    with contextlib.closing(sqlite3.connect(tmp_path / "catalog.db")) as connection:
        connection.executescript(
            "PRAGMA cache_size = 1; BEGIN; CREATE TABLE filler AS SELECT zeroblob(1000000)"
        )
        for name in ("catalog.db", "catalog.db-journal"):
            shutil.copy(tmp_path / name, server / "data")
    assert start(server) == []


def test_the_catalog_is_synced_before_a_marker_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statements: list[str] = []
    connect = sqlite3.connect

    def traced(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*arguments, **options)
        connection.set_trace_callback(statements.append)
        return connection

    monkeypatch.setattr(sqlite3, "connect", traced)
    start(make_deployment(tmp_path).server_dir)
    before = takewhile(lambda each: not each.startswith("INSERT INTO settings"), statements)
    assert [each for each in before if "synchronous" in each][-1].endswith("FULL")


def test_a_marker_on_the_volume_of_the_data_gets_a_warning(
    server: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = server / "config.toml"
    (tmp_path / "disk").mkdir()
    with small_disk(tmp_path / "disk", 64 * KIB) as volume, read_only(server):
        settings = load_server_settings(config)
        storage = settings.storage.model_copy(update={"directory": volume / "data"})
        logging = settings.logging.model_copy(update={"directory": volume / "logs"})
        settings = settings.model_copy(update={"storage": storage, "logging": logging})
        marker.record(settings, config, "")
    assert str(marker.outer_paths(settings, config)[0]) in caplog.text


def test_a_key_that_is_lost_with_all_data_can_be_replaced(server: Path) -> None:
    unmount(server)
    remove(server / "at-rest.key")
    assert run(["journal", "start-empty", str(server)]) == 0
    assert run(["journal", "repair", str(server), "--yes"]) == 0
    assert start(server) == []


def test_the_broker_starts_once_its_volume_is_there(server: Path) -> None:
    volume = unmount(server)
    with pytest.raises(JournalDamaged):
        start(server)
    volume.rename(server / "data")
    start(server)
    assert waiting(server) == BATCHES


def set_directory(server: Path, directory: Path) -> None:
    config = server / "config.toml"
    config.write_text(config.read_text().replace('"data"', json.dumps(str(directory))))


def test_another_empty_directory_gets_a_warning(server: Path, tmp_path: Path) -> None:
    set_directory(server, tmp_path / "mistyped")
    (warning,) = start(server)
    assert str(tmp_path / "mistyped") in warning
    assert start(server) == []


@contextlib.contextmanager
def read_only(*directories: Path) -> Iterator[None]:
    """No mode stops root, so the files are refused here."""
    write_file = disk.write_file

    def write(path: Path, data: bytes, **options: Any) -> None:
        if path.parent in directories:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), str(path))
        write_file(path, data, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk, "write_file", write)
        yield


@pytest.mark.parametrize("places", [1, 2, 3])
def test_a_read_only_configuration_keeps_its_marker_elsewhere(
    server: Path, state_home: Path, places: int
) -> None:
    for path in server.rglob("*.marker"):
        path.unlink()
    remove(server / "data" / "journal" / "index")  # it doesn't fit copied files, which is logged
    candidates = [server, server / "logs", state_home]
    with read_only(*candidates[:places]):
        warnings = start(server)
        if places < len(candidates):
            assert warnings == []
            assert len(list(candidates[places].glob(marker.OUTER))) == 1
        else:  # the operator does what the warning says
            source, _, target = warnings[0].partition(": copy ")[2].partition(" to ")
            shutil.copy(source, target)
            assert start(server) == []
        unmount(server)
        with pytest.raises(JournalDamaged):
            start(server)
        assert run(["journal", "start-empty", str(server)]) == 0
        start(server)
        start(server)
        remove(server / "data")
        with pytest.raises(JournalDamaged):
            start(server)


def test_a_crash_between_the_markers_is_no_loss(server: Path) -> None:
    """After `start-empty`, the first start changes three files."""
    unmount(server)
    write_marker = marker.write_marker
    for writes in range(3):
        remove(server / "data")
        assert run(["journal", "start-empty", str(server)]) == 0
        allowed = iter(range(writes))

        def write(path: Path, new: marker.Marker, allowed: Iterator[int] = allowed) -> None:
            if next(allowed, None) is None:
                raise KeyboardInterrupt
            write_marker(path, new)

        with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(marker, "write_marker", write)
            start(server)
        assert start(server) == []


# --- backups --------------------------------------------------------------------------------------


@pytest.fixture
def volume(server: Path, tmp_path: Path) -> Path:
    """The server's data, at an absolute path, with a backup beside it."""
    volume = (server / "data").rename(tmp_path / "volume")
    set_directory(server, volume)
    start(server)
    assert run(["backup", str(server), str(tmp_path / "backup")]) == 0
    return volume


@pytest.mark.parametrize("live", [True, False])
def test_a_restore_to_another_directory_keeps_to_it(
    volume: Path, tmp_path: Path, capsys: Capture, live: bool
) -> None:
    if not live:
        remove(volume)
    before = {path: path.stat().st_mtime_ns for path in volume.rglob("*")}
    status, done = run_json(capsys, "restore", tmp_path / "backup", tmp_path / "rehearsal")
    assert status == 0
    assert str(volume) in done["placed"][0]
    start(tmp_path / "rehearsal")
    assert waiting(tmp_path / "rehearsal") == BATCHES
    assert (tmp_path / "rehearsal" / "data" / "journal").is_dir()
    assert {path: path.stat().st_mtime_ns for path in volume.rglob("*")} == before


def test_a_restore_to_another_directory_has_logs_of_its_own(server: Path, tmp_path: Path) -> None:
    config = server / "config.toml"
    live = f'"{tmp_path}/live"\nerror_file_path = "{tmp_path}/errors"'
    config.write_text(config.read_text().replace('"logs"', live))
    assert load_server_settings(config).logging.directory == tmp_path / "live"
    assert run(["backup", str(server), str(tmp_path / "backup")]) == 0
    assert run(["restore", str(tmp_path / "backup"), str(tmp_path / "rehearsal")]) == 0
    start(tmp_path / "rehearsal")
    assert not (tmp_path / "live").exists()
    assert not (tmp_path / "errors").exists()


def test_a_restore_to_the_same_directory_uses_its_volume(
    server: Path, volume: Path, tmp_path: Path
) -> None:
    config = (server / "config.toml").read_bytes()
    remove(server)
    assert run(["restore", str(tmp_path / "backup"), str(server)]) == 2
    remove(volume)
    assert run(["restore", str(tmp_path / "backup"), str(server)]) == 0
    assert (server / "config.toml").read_bytes() == config
    remove(volume / "catalog.db")
    with pytest.raises(CatalogError):  # the restored parts belong together from the start
        start(server)


def test_a_restore_with_an_absolute_path_into_its_own_directory_works(
    server: Path, tmp_path: Path
) -> None:
    set_directory(server, server / "data")
    assert run(["backup", str(server), str(tmp_path / "backup")]) == 0
    remove(server)
    assert run(["restore", str(tmp_path / "backup"), str(server)]) == 0
    start(server)
    assert waiting(server) == BATCHES


def test_a_restore_that_is_killed_at_any_file_can_be_run_again(
    server: Path, volume: Path, tmp_path: Path
) -> None:
    backup, target = tmp_path / "backup", tmp_path / "target"
    words = ["restore", str(backup), str(target), "--in-place"]
    remove(volume)
    states: list[Path] = []

    def keep(_done: int, _total: int) -> None:
        states.append(Path(shutil.copytree(volume, tmp_path / f"state-{len(states)}")))

    archive.restore(backup, target, in_place=True, progress=keep)
    keep(0, 0)
    assert len(states) > 8
    for state in states[-6:]:  # earlier states only have files in the target
        remove(volume)
        remove(target)
        state.rename(volume)
        if state != states[-1]:
            config = server / "config.toml"
            with pytest.raises(JournalDamaged, match="ciphermq restore"):
                asyncio.run(check_before_start(load_server_settings(config), config))
        assert run(words) == 0
        assert run(["journal", "verify", str(target)]) == 0
    start(target)
    assert waiting(target) == BATCHES


# --- PostgreSQL, and released versions ------------------------------------------------------------


def use_database(server: Path, postgres: Postgres, database: str) -> None:
    config = server / "config.toml"
    values = {"host": "127.0.0.1", "port": postgres.port, "user": USER}
    values |= {"password": PASSWORD, "dbname": database}
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())
    embedded = config.read_text().partition("\n[database]\n")[0]
    config.write_text(f"{embedded}\n[database]\n{lines}")


@pytest.mark.needs("cluster")
def test_a_move_to_a_cluster_needs_the_old_catalog(server: Path) -> None:
    with Postgres(required_binaries()) as postgres:
        asyncio.run(postgres.execute("CREATE DATABASE moved"))
        use_database(server, postgres, "moved")
        MoveFile(server / "data" / "engine-move.json").ask("rabbitmq")
        remove(server / "data" / "catalog.db")
        with pytest.raises(CatalogError, match=str(server / "data" / "catalog.db")):
            start(server)


@pytest.mark.long
def test_another_postgresql_catalog_stops_the_start_until_a_repair(
    server: Path, capsys: Capture
) -> None:
    with Postgres(required_binaries()) as postgres:
        use = partial(use_database, server, postgres)
        for name in ("first", "second", "third"):
            asyncio.run(postgres.execute(f"CREATE DATABASE {name}"))
        use("first")
        remove(server / "data" / "catalog.db")
        start(server)  # without a move, a change of the configuration is no loss
        use("second")
        for _ in range(2):
            with pytest.raises(CatalogError, match="'second'"):
                start(server)
        assert run(["journal", "verify", str(server)]) == 6
        assert run(["journal", "repair", str(server), "--yes"]) == 0
        start(server)
        use("first")
        with pytest.raises(CatalogError, match="'first'"):
            start(server)
        use("second")
        remove(server / "at-rest.key")
        status, said = run_json(capsys, "journal", "repair", server, "--yes")
        assert (status, said["error"]) == (6, "catalog")
        use("third")
        assert run(["journal", "repair", str(server), "--yes"]) == 0
        start(server)
    assert waiting(server) == BATCHES
    assert run(["journal", "verify", str(server)]) == 0, "also while the database is down"


@pytest.mark.needs("cluster")
def test_a_server_of_a_cluster_may_lose_its_data_directory(server: Path) -> None:
    config = server / "config.toml"
    settings = load_server_settings(config)
    engine = settings.engine.model_copy(update={"kind": "rabbitmq"})
    settings = settings.model_copy(update={"engine": engine})
    marker.record(settings, config, "postgres:")
    volume = unmount(server)
    with pytest.raises(JournalDamaged):  # its messages have not moved yet
        asyncio.run(check_before_start(settings, config))
    volume.rename(server / "data")
    removal.remove(server / "data" / "journal")
    asyncio.run(check_before_start(settings, config))
    marker.record(settings, config, "postgres:")
    remove(server / "data")
    asyncio.run(check_before_start(settings, config))


@pytest.mark.long
def test_the_previous_broker_and_this_one_share_a_directory(
    previous_release: Path, tmp_path: Path
) -> None:
    server = make_deployment(tmp_path).server_dir
    config = server / "config.toml"
    env = environment(previous_release) | {"CIPHERMQ_HTTP__ADDRESS": ""}
    released = [sys.executable, "-m", "ciphermq"]

    def run_released() -> None:
        words = [*released, "server", "--config", config]
        with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True) as broker:
            try:
                assert broker.stdout is not None
                assert "ciphermq ready" in broker.stdout.readline()
            finally:
                broker.terminate()
        assert broker.returncode == 0

    subprocess.run([*released, "init", tmp_path / "old", "--no-passphrase"], env=env, check=True)
    settings = (tmp_path / "old" / "server" / "config.toml").read_text()
    config.write_text(
        settings.replace(":7443", ":0").replace("# reserve_mb = 128.0", "reserve_mb = 1.0")
    )
    run_released()
    fill(server / "data" / "journal")
    start(server)
    run_released()
    subprocess.run([*released, "backup", server, tmp_path / "backup"], env=env, check=True)
    start(server)
    assert run(["restore", str(tmp_path / "backup"), str(tmp_path / "restored")]) == 0
    start(tmp_path / "restored")
    assert waiting(server) == waiting(tmp_path / "restored") == BATCHES
    remove(server / "data")
    with pytest.raises(JournalDamaged):
        start(server)
