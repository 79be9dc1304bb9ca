"""The rules of style that a machine can check. Each failure names the place and the rule."""

from __future__ import annotations

import ast
import re
import subprocess
import tokenize
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from ciphermq import errors

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "src" / "ciphermq"
MOST_LINES = 1000


@cache
def tree() -> tuple[Path, ...]:
    """Every file under version control, or about to be."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return tuple(path for name in listed.stdout.splitlines() if (path := ROOT / name).is_file())


def modules() -> list[Path]:
    return [path for path in tree() if path.suffix == ".py" and path.is_relative_to(PACKAGE)]


def place(path: Path, line: int | None = None) -> str:
    name = str(path.relative_to(ROOT))
    return name if line is None else f"{name}:{line}"


def lines_with(pattern: str, paths: list[Path]) -> list[str]:
    """Where `pattern` occurs."""
    found = []
    for path in paths:
        try:
            text = path.read_text(encoding="utf-8")
        except UnicodeDecodeError:
            continue
        found += [
            f"{place(path, number)}: {line.strip()[:100]}"
            for number, line in enumerate(text.splitlines(), 1)
            if re.search(pattern, line)
        ]
    return found


def test_no_module_exceeds_the_line_limit() -> None:
    long = {place(path): len(path.read_text().splitlines()) for path in modules()}
    assert {name: count for name, count in long.items() if count > MOST_LINES} == {}


def test_every_module_says_what_it_is() -> None:
    silent = [
        place(path) for path in modules() if not ast.get_docstring(ast.parse(path.read_text()))
    ]
    assert silent == []


def test_public_functions_and_classes_say_what_they_do() -> None:
    silent = [
        f"{place(path, node.lineno)}: {node.name}"
        for path in modules()
        if path.name != "frames.py"  # its classes are explained in one grammar, on its top
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        and not node.name.startswith("_")
        and not ast.get_docstring(node)
    ]
    assert silent == []


def test_nothing_is_left_unfinished() -> None:
    # Spelt so that this line does not find itself.
    words = r"Not[I]mplementedError|\b(TOD[O]|FIXM[E]|XX[X])\b|no cove[r]|mark\.(ski[p]|xfai[l])\b"
    # This plug-in marks expected failures among the last release's tests, and none of today's.
    code = (path for path in tree() if path.name != "release_differences.py")
    assert lines_with(words, [path for path in code if path.suffix == ".py"]) == []


def test_no_error_passes_for_a_missing_file() -> None:
    # `_common/presence.py` says why these methods of `Path` must not be used.
    found = lines_with(
        r"\.(exists|is_file|is_dir)\(\)|[^`]Path\.(exists|is_file|is_dir)", modules()
    )
    assert [line for line in found if "_history(" not in line] == []  # that is a Django query


def test_no_error_passes_for_an_empty_directory() -> None:
    # These modules search /proc, the package or a demo's sample files, and no user's data.
    exempt = ("demo/run.py", "_common/extensions.py", "/testing/")
    paths = [path for path in modules() if not any(each in place(path) for each in exempt)]
    assert lines_with(r"\.r?glob\(", paths) == []
    # `ciphermq dev` only looks for a reason to restart.
    paths = [path for path in paths if "dev/changes.py" not in place(path)]
    assert lines_with(r"[^`]os\.f?walk\b(?!.*onerror=)", paths) == []


def test_no_download_address_is_in_the_tree() -> None:
    # Each in two parts, so that not even this file has one.
    options = ("index" + "-url", "find" + "-links", "trusted" + "-host")
    assert lines_with(rf"--(extra-)?({'|'.join(options)})\b", list(tree())) == []
    locked = [path for path in tree() if path.parent.name == "requirements"]
    assert locked
    assert lines_with(r"\w+://", locked) == []


def test_every_locked_package_has_a_hash() -> None:
    for path in tree():
        if path.parent.name != "requirements":
            continue
        for block in re.split(r"\n(?=\S)", path.read_text().strip()):
            assert re.match(r"[a-z0-9-]+==\S+( ; .+)? \\\n +--hash=sha256:[0-9a-f]{64}", block), (
                block[:80]
            )


def test_no_machine_of_ours_is_named() -> None:
    # A path of somebody's machine helps nobody else, and says more than it should.
    assert lines_with(r"(?<![\w.])/(root|home/\w+|Users/\w+)/", list(tree())) == []
    # These files describe containers with read-only roots, which have no other place for scratch.
    containers = (ROOT / "examples/compose", ROOT / "docs/operations/kubernetes.md")
    others = [path for path in tree() if not any(map(path.is_relative_to, containers))]
    assert lines_with(r"/tmp/\w", others) == []


def test_the_error_tree_is_drawn_as_it_is() -> None:
    drawing = (errors.__doc__ or "").split("::", 1)[1].split("\n\nA message says")[0]
    drawn: list[tuple[int, str]] = []
    for line in drawing.splitlines():
        if match := re.match(r"(?P<branches>[\s│├└─]*)(?P<name>\w+)", line):
            drawn.append((len(match["branches"]) // 4, match["name"]))

    def walk(cls: type[errors.CipherMQError], depth: int) -> Iterator[tuple[int, str]]:
        yield depth, cls.__name__
        for sub in cls.__subclasses__():
            if sub.__module__ == errors.__name__:
                yield from walk(sub, depth + 1)

    assert drawn[0][1] == "CipherMQError"
    assert [(depth, name) for depth, name in drawn] == [
        (depth + 1, name) for depth, name in walk(errors.CipherMQError, 0)
    ]


def test_every_error_has_a_code_of_its_own_and_says_what_it_is() -> None:
    seen: dict[str, str] = {}
    for name, cls in vars(errors).items():
        if isinstance(cls, type) and issubclass(cls, errors.CipherMQError):
            assert cls.__doc__, name
            assert "code" in vars(cls), f"{name} has its parent's code"
            assert cls.code not in seen, f"{name} and {seen[cls.code]} share the code {cls.code!r}"
            seen[cls.code] = name


def test_every_error_a_caller_may_catch_is_in_the_tree() -> None:
    elsewhere = [
        f"{place(path, node.lineno)}: {node.name}"
        for path in modules()
        if path != PACKAGE / "errors.py"
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ClassDef)
        and any(ast.unparse(base).rpartition(".")[2] in vars(errors) for base in node.bases)
    ]
    assert elsewhere == []


@pytest.mark.parametrize(
    "name", ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "LICENSE", "Makefile"]
)
def test_the_usual_files_are_there(name: str) -> None:
    assert (ROOT / name).stat().st_size > 200


def test_comments_do_not_shout_or_narrate() -> None:
    found = []
    for path in modules():
        with tokenize.open(path) as source:
            for token in tokenize.generate_tokens(source.readline):
                if token.type == tokenize.COMMENT and re.match(
                    r"#\s*(HACK|NOTE|WARNING)\b", token.string
                ):
                    found.append(f"{place(path, token.start[0])}: {token.string}")
    assert found == []


def test_spelling_is_british() -> None:
    american = (
        r"\b(authoriz|serializ|initializ|normaliz|recogniz|behavior|colors?\b|canceled|neighbor"
        r"|favorite|honor|labeled|optimiz|organiz|summariz|synchroniz|utiliz)"
    )
    prose = [path for path in tree() if path.suffix == ".md" and path.name != "cli.md"]
    assert lines_with(american, prose) == []
    found = []
    for path in modules():
        for node in ast.walk(ast.parse(path.read_text())):
            prose_in_code = isinstance(node, ast.Constant) and isinstance(node.value, str)
            if prose_in_code and " " in node.value and re.search(american, node.value):
                found.append(f"{place(path, node.lineno)}: {node.value.strip()[:80]}")
    assert found == []


def test_blake2_is_marked_as_no_security_function() -> None:
    """Some Pythons refuse an unmarked BLAKE2 in FIPS 140 mode. The format of 1.x needs BLAKE2."""
    ours = [path for path in modules() if path != PACKAGE / "v1" / "keys.py"]
    assert lines_with(r"blake2[bs]\((?!.*usedforsecurity=False)", ours) == []
