"""An image's build context has what its Containerfile copies, and none of a clone's secrets."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
APPLICATION = ROOT / "examples/compose/app"


def patterns(context: Path) -> list[str]:
    lines = (context / ".dockerignore").read_text().splitlines()
    return [line for line in lines if not line.startswith("#")]


def copied(containerfile: Path, option: str = "") -> set[str]:
    found = re.findall(rf"^COPY {option}(?!--)(.+) \S+$", containerfile.read_text(), re.MULTILINE)
    return {source for sources in found for source in sources.split()}


def test_the_projects_context_has_only_what_the_images_copy() -> None:
    needed = copied(ROOT / "deploy/Containerfile")
    needed |= copied(APPLICATION / "Containerfile", "--from=ciphermq ")
    everything, *exceptions = patterns(ROOT)
    assert everything == "*"
    assert set(exceptions) == {f"!{each}" for each in (*needed, "deploy/Containerfile")}


def test_the_applications_image_gets_no_keys_of_ciphermq_dev() -> None:
    assert {"/ciphermq", "/.env"} <= set(patterns(APPLICATION))
