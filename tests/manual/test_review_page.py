"""The guide for a security review stays usable when files and tests are renamed."""

from __future__ import annotations

import re

from support.user.pages import ROOT, path_of

PAGE = path_of("security/review")
TEXT = PAGE.read_text(encoding="utf-8")


def test_each_test_in_the_guide_exists_in_its_linked_file() -> None:
    links = re.findall(r"\[`(test_\w+)`\]\((.*?)\)", TEXT)
    assert links
    missing = [
        name for name, file in links if f"def {name}(" not in (PAGE.parent / file).read_text()
    ]
    assert missing == []


def test_each_source_path_in_the_guide_exists() -> None:
    paths = re.findall(r"`([\w/]+(?:\.py|/))`", TEXT.partition("\n## The checks")[0])
    assert paths
    assert [path for path in paths if not (ROOT / "src/ciphermq" / path).exists()] == []
