"""A forked child doesn't keep a large payload's files locked, so a transfer can resume."""

from __future__ import annotations

import os
import signal
from contextlib import closing, contextmanager

import pytest

from ciphermq.client.payloads.assembly import FileAssembly
from ciphermq.client.payloads.content import FileContent
from ciphermq.client.payloads.headers import PayloadManifest
from ciphermq.client.payloads.record import open_record


@contextmanager
def forked_child():
    """Keep a child alive during the block, which begins once the child's fork hooks have run."""
    child = os.fork()
    if child == 0:
        os.kill(os.getpid(), signal.SIGSTOP)
        os._exit(0)
    try:
        os.waitpid(child, os.WUNTRACED)
        yield
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


@pytest.mark.extended
@pytest.mark.forks
def test_a_download_resumes_while_a_forked_child_lives(tmp_path):
    manifest = PayloadManifest(id=1, chunks=2, chunk_size=4, size=8, sha256="")
    first = FileAssembly(tmp_path, "alice", manifest)
    with forked_child():
        first.add(b"half")
        first.close()
        with closing(FileAssembly(tmp_path, "alice", manifest)) as second:
            assert second.resumed


@pytest.mark.extended
@pytest.mark.forks
def test_an_upload_resumes_while_a_forked_child_lives(tmp_path):
    file = tmp_path / "report"
    file.write_bytes(b"content")
    with closing(FileContent(file)) as content:
        first, _ = open_record(tmp_path, content, ["bob"], [])
        with forked_child():
            first.close(done=False)
            second, _ = open_record(tmp_path, content, ["bob"], [])
            second.close(done=True)
            assert second.resumed
