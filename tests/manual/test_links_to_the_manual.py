"""Error messages, alert rules and deployment files name pages of the manual.

Users keep running a release, and keep their copies of its alert rules, after the manual has moved
on. So a page or heading that a release names must stay, if only with a link to its new place.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable

import pytest

from support.released import RELEASES
from support.user.pages import ROOT, anchors

FOLDERS = ("src", "deploy", "examples/compose")
LINK = r"docs/[A-Za-z0-9_/.-]+\.md(#[A-Za-z0-9_-]+)?"


def broken(links: Iterable[str]) -> set[str]:
    found = set()
    for link in links:
        path, _, anchor = link.partition("#")
        page = ROOT / path
        if not page.is_file() or (anchor and anchor not in anchors(page)):
            found.add(link)
    return found


@pytest.mark.extended
@pytest.mark.usefixtures("previous_release")  # skips the test if the clone lacks the commit
def test_the_links_of_the_previous_release_still_lead_somewhere() -> None:
    search = ["git", "grep", "-h", "--only-matching", "-E", LINK, RELEASES[-1], "--", *FOLDERS]
    links = subprocess.check_output(search, cwd=ROOT, text=True).split()
    assert any("#" in link for link in links)
    assert broken(links) == set()


def test_the_links_in_todays_code_lead_somewhere() -> None:
    files = [*(ROOT / "src").rglob("*.py"), *(ROOT / "bench").rglob("*.py")]
    files += [path for path in (ROOT / "deploy").rglob("*") if path.is_file()]
    links = [found[0] for path in files for found in re.finditer(LINK, path.read_text())]
    assert any("#" in link for link in links)
    assert broken(links) == set()
