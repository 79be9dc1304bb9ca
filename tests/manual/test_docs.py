"""The documentation is true: links lead somewhere, commands exist, generated pages are current."""

from __future__ import annotations

import ast
import importlib
import re
import shlex
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import typer.main

from support.user.pages import anchors, section

ROOT = Path(__file__).resolve().parents[2]
PATTERNS = ("*.md", "docs/**/*.md", "examples/*/*.md", "tests/*/README.md", "bench/README.md")
PAGES = sorted(page for pattern in PATTERNS for page in ROOT.glob(pattern))
FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_links_lead_somewhere(page: Path) -> None:
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", FENCE.sub("", page.read_text())):
        if re.match(r"https?://|mailto:", target):
            continue
        path, _, fragment = target.partition("#")
        file = (page.parent / path).resolve() if path else page
        if not file.exists() or (fragment and fragment not in anchors(file)):
            broken.append(target)
    assert broken == []


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_python_block_compiles(page: Path) -> None:
    for language, block in FENCE.findall(page.read_text()):
        if language == "python":
            compile(block, name_of(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_every_page_is_in_the_navigation_once() -> None:
    linked = re.findall(r"^- \[.+?\]\(([^)#]+)\)", (ROOT / "docs/README.md").read_text(), re.M)
    pages = {str(page.relative_to(ROOT / "docs")) for page in PAGES if "docs" in page.parts}
    assert pages - set(linked) == {"README.md"}
    assert [page for page in linked if linked.count(page) > 1] == []


def test_the_readme_begins_with_the_installation_the_demo_and_the_tests() -> None:
    typed = re.findall(r"^\$ (.*?)(?: +#.*)?$", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert typed[1:4] == ["pip install .", "make demo", "make test"]


def test_the_figures_of_the_readme_are_on_the_speed_page() -> None:
    figure = re.compile(r"\d+(?:[,.]\d+)*")
    stated = set(figure.findall(section(ROOT / "README.md", "Speed")))
    assert stated
    assert stated - set(figure.findall((ROOT / "docs/reference/speed.md").read_text())) == set()


def test_each_alert_names_the_runbook_that_the_manual_links_to() -> None:
    page = ROOT / "docs/runbooks/alerts.md"
    linked = {}
    for name, path, anchor in re.findall(r"\[`(CipherMQ\w+)`\]\(([^)#]*)(.*?)\)", page.read_text()):
        runbook = (page.parent / path).resolve() if path else page
        linked[name] = [name_of(runbook) + anchor]
    _, *rules = (ROOT / "deploy/prometheus-alerts.yaml").read_text().split("- alert: ")
    assert rules
    assert {rule.split()[0]: re.findall(r" runbook: (\S+)", rule) for rule in rules} == linked


def test_the_map_has_every_package() -> None:
    text = (ROOT / "docs/internals/design.md").read_text()
    packages = {path.parent.name for path in (ROOT / "src/ciphermq").glob("*/__init__.py")}
    assert packages - set(re.findall(r"^\| `(\w+)/`", text, re.MULTILINE)) == set()


def test_the_map_of_the_code_is_right() -> None:
    text = FENCE.sub("", (ROOT / "docs/internals/design.md").read_text())
    named = set(re.findall(r"`((?:\w+/)+(?:\w+\.py)?|\w+\.py)`", text))
    named -= {"src/ciphermq/", "tests/"}
    assert len(named) > 30
    assert {one for one in named if not (ROOT / "src/ciphermq" / one).exists()} == set()


def test_the_modules_that_a_package_names_exist() -> None:
    source = ROOT / "src/ciphermq"
    named = [
        (path.parent, name)
        for path in source.rglob("__init__.py")
        for name in re.findall(r"(?<!`)`([\w/]+(?:\.py|/))`", path.read_text())
    ]
    assert len(named) > 100
    assert [
        (name_of(package), name)
        for package, name in named
        if not any((folder / name).exists() for folder in (package, source, ROOT))
    ] == []


# --- commands -----------------------------------------------------------------------------------


@cache
def command_line() -> Any:
    from ciphermq.cli.main import make_app

    return typer.main.get_command(make_app())


def commands_in(page: Path) -> Iterator[list[str]]:
    """Every `ciphermq …` in a console block, as words."""
    for language, block in FENCE.findall(page.read_text()):
        if language not in {"console", "sh", "ini"}:
            continue
        for line in block.replace("\\\n", " ").splitlines():
            for part in re.split(r"\s[|>&]+\s?|;", line):
                if match := re.search(r"(?:^|[\s$=/])ciphermq (.*)", part):
                    yield shlex.split(match[1], comments=True)


def why_impossible(words: list[str]) -> str | None:
    """What of these words the command line does not know."""
    command = command_line()
    rest = list(words)
    while rest and hasattr(command, "commands") and not rest[0].startswith("-"):
        word = rest.pop(0)
        if word not in command.commands:
            return f"no command {word!r}"
        command = command.commands[word]
    if "list" in getattr(command, "commands", ()):
        command = command.commands["list"]  # the group's default subcommand
    known = {name for param in command.params for name in (*param.opts, *param.secondary_opts)}
    known |= {"--help", "--version"}
    for word in rest:
        option = word.partition("=")[0]
        if re.match(r"--?[a-zA-Z]", option) and option not in known:
            return f"no option {option!r}"
    return None


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_documented_command_exists(page: Path) -> None:
    wrong = {
        " ".join(words): reason for words in commands_in(page) if (reason := why_impossible(words))
    }
    assert wrong == {}


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_make_targets_exist(page: Path) -> None:
    targets = set(re.findall(r"^([a-z]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    named = set(re.findall(r"(?:`|^\$? ?)make ([a-z]+)", page.read_text(), re.MULTILINE))
    assert named - targets == set()


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_tests_that_a_page_names_exist(page: Path) -> None:
    named = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", page.read_text())
    assert [
        f"{file}::{name}"
        for file, name in named
        if not (ROOT / file).is_file()
        or not re.search(rf"^(async )?def {name}\(", (ROOT / file).read_text(), re.MULTILINE)
    ] == []


@pytest.mark.extended
def test_generated_pages_are_current() -> None:
    pages = generator().pages().items()
    stale = [name for name, text in pages if (ROOT / "docs/reference" / name).read_text() != text]
    assert stale == [], "the code has moved on: run `make docs`"


@cache
def generator() -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT / "docs")
        return importlib.import_module("generate")
