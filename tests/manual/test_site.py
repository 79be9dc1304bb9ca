"""`make site` builds a site that stands alone, and refuses broken links."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from docs.build_site import build
from support.user.pages import DOCS, ROOT

pytestmark = pytest.mark.extended

pytest.importorskip("zensical", reason="`make test-all` and `make site` install it")


@pytest.mark.slow
def test_the_site_is_complete_and_loads_nothing_from_other_hosts(tmp_path: Path) -> None:
    build(ROOT, tmp_path)
    searched = json.loads((tmp_path / "search.json").read_text())["items"]
    locations = {item["location"].partition("#")[0] for item in searched}
    for page in DOCS.glob("*/*.md"):
        name = page.relative_to(DOCS).with_suffix(".html")
        assert str(name) in locations
        html = (tmp_path / name).read_text()
        assert "default-src 'self'" in html
        loaded = re.findall(r'<(?:script|link|img)\b[^>]*?\b(?:src|href)="([^"]*)"', html)
        assert loaded
        assert [each for each in loaded if not (tmp_path / name.parent / each).is_file()] == []


def repository(root: Path, text: str) -> Path:
    (root / "docs").mkdir()
    (root / "docs/README.md").write_text("# Index\n\n## Guides\n\n- [Page](page.md)\n")
    (root / "docs/page.md").write_text(f"# Page\n\n{text}\n")
    (root / "SECURITY.md").write_text("# Security\n\n## A client's `key`\n\n[Back](docs/page.md)\n")
    (root / "alerts.yaml").write_text("groups: []\n")
    return root


def test_files_outside_of_the_docs_become_pages(tmp_path: Path) -> None:
    text = "[Keys](../SECURITY.md#a-clients-key), [alerts](../alerts.yaml), `handlers[0](message)`"
    build(repository(tmp_path, text), site := tmp_path / "site")
    assert "repository/SECURITY.html#a-clients-key" in (site / "page.html").read_text()
    assert "groups" in (site / "repository/alerts.yaml.html").read_text()


def test_steps_and_tables_look_as_on_github(tmp_path: Path) -> None:
    steps = "1. Run:\n\n   ```sh\n   true\n   ```\n\n2. Stop."
    table = "| type |\n| --- |\n| `int \\| str` |"
    build(repository(tmp_path, f"{steps}\n\n{table}"), site := tmp_path / "site")
    page = (site / "page.html").read_text().partition("<article")[2]
    assert re.findall("<ol|<li|<pre", page.partition("<table")[0]) == ["<ol", "<li", "<pre", "<li"]
    assert "<code>int | str</code>" in page


@pytest.mark.parametrize("target", ["missing.md", "missing.svg", "../SECURITY.md#missing"])
def test_a_broken_link_fails_the_build(
    target: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as failure:
        build(repository(tmp_path, f"[Link]({target})"), tmp_path / "site")
    assert "page.md" in "".join([str(failure.value), *capfd.readouterr()])
    assert not (tmp_path / "site").exists()
