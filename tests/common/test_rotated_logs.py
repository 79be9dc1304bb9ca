"""Logs and the audit trail go on at their path, whatever another program does to their file."""

from __future__ import annotations

import logging
from contextlib import closing
from pathlib import Path

import pytest

from ciphermq.audit.entries import Event
from ciphermq.audit.files import TrailFiles, files_in, read_lines
from ciphermq.server.monitoring.logs import _QuietRotatingFile
from ciphermq.server.settings import LoggingSection
from support.machine.file_changes import CHANGES, FOREIGN, change

pytestmark = pytest.mark.parametrize("how", CHANGES)


@pytest.mark.parametrize("restarted", [False, True])
def test_the_brokers_next_line_is_at_the_path(tmp_path: Path, how: str, restarted: bool) -> None:
    path = tmp_path / "info.log"
    settings = LoggingSection(rotation="never")
    log = _QuietRotatingFile(path, settings)
    log.handle(logging.makeLogRecord({"msg": "first"}))
    change(path, how)
    if restarted:
        log.close()
        log = _QuietRotatingFile(path, settings)
    with closing(log):
        log.handle(logging.makeLogRecord({"msg": "second"}))
    left = {"appended": b"first\n" + FOREIGN, "replaced": FOREIGN}.get(how, b"")
    assert path.read_bytes() == left + b"second\n"


@pytest.mark.needs("proxy")
def test_the_proxys_next_line_is_in_a_log_file(tmp_path: Path, how: str) -> None:
    from ciphermq.proxy.supervisor.logs import _File

    with closing(_File(tmp_path, "proxy")) as log:
        log.write(b"first\n")
        change(next(tmp_path.glob("*.log")), how)
        log.write(b"second\n")
    assert max(tmp_path.glob("*.log")).read_bytes().endswith(b"second\n")


@pytest.mark.parametrize("state", ["running", "stopped", "killed"])
def test_the_next_entry_is_in_the_audit_trail(tmp_path: Path, how: str, state: str) -> None:
    trail = TrailFiles(tmp_path, most_bytes=10**9, keep_days=400)
    trail.append([Event(1000, "first", {})])
    ((_, path),) = files_in(tmp_path)
    if state == "killed":
        path.write_bytes(path.read_bytes() + path.read_bytes()[:20])
    change(path, how)
    if state != "running":
        trail = TrailFiles(tmp_path, most_bytes=10**9, keep_days=400)
    trail.append([Event(2000, "second", {})])
    events = [read.entry.event for read in read_lines(path)]
    assert events[-1] == "second"
    assert ("entries missing" in events) == (state == "running" and how != "appended")
    if how in ("appended", "replaced"):
        assert next(tmp_path.glob("*.cut")).read_bytes().endswith(FOREIGN)
