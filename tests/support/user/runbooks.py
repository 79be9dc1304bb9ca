"""Helps the tests and the drill to follow the runbooks as they are written."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from ciphermq import Service
from support.user import pages
from support.waiting import until


def commands(page: str, heading: str | None = None, *, without: str | None = None) -> list[str]:
    """Return the commands under a heading and its subheadings, except those under `without`."""
    text = pages.section(page, heading, subsections=True)
    if without is not None:
        text = text.replace(pages.section(page, without, subsections=True), "")
    found = re.findall(r"^\$ (.*)$", text, re.MULTILINE)
    assert found
    return found


def steps(page: str, heading: str) -> list[str]:
    """Return the first command of each numbered step under a heading."""
    return re.findall(r"(?m)^\d\. .*?`(ciphermq .*?)`", pages.section(page, heading))


def fingerprint_in(output: str) -> str | None:
    """Return what the runbooks call FINGERPRINT, if a command has printed it."""
    found = re.search(r"(?s)certificate.key.*?\s((?:[0-9a-fA-F] *){64})", output)
    return found[1].strip() if found else None


@contextmanager
def running(service: Service) -> Iterator[None]:
    """Run a service in a thread, where a runbook says to start it."""
    with ThreadPoolExecutor(1) as thread:
        ended = thread.submit(asyncio.run, service.run())
        try:
            until(lambda: service.why_not_ready() is None or ended.done())
            yield
        finally:
            service.stop()
            ended.result()
