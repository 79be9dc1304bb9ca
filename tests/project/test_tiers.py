"""Each test is in the tier that its marks and its folder give it, and the gate keeps its list."""

from __future__ import annotations

import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.released import RELEASES
from support.suite import parts, tiers, variants

ROOT = parts.TESTS.parent


class Item(NamedTuple):
    """What the selection reads of a test without parameters."""

    nodeid: str
    marks: tuple[str, ...] = ()
    needs: str = ""

    @property
    def path(self):
        return ROOT / self.nodeid.partition("::")[0]

    def get_closest_marker(self, name):
        return name in self.marks

    def iter_markers(self, name):
        return [pytest.mark.needs(self.needs).mark] if name == "needs" and self.needs else []


def listed_tests():
    return tiers.listed(*tiers.gate_list())


@pytest.mark.parametrize(
    ("item", "tier"),
    [
        (Item("tests/client/test_a.py::test_b"), "everyday"),
        (Item("tests/proxy/test_a.py::test_b"), "everyday"),
        (Item("tests/new_folder/test_a.py::test_b", ("extended",)), "gate"),
        (Item("tests/v1/test_a.py::test_b", ("extended",)), "gate"),
        (Item("tests/client/test_a.py::test_b", ("long",)), None),
        (Item("tests/client/test_a.py::test_b", ("extended",), needs="cluster"), None),
        (Item("tests/proxy/test_a.py::test_b", ("extended",)), None),
        (Item("tests/manual/test_a.py::test_b", ("extended",)), None),
        (Item("tests/manual/test_listed.py::test_b", ("extended", "long")), "gate"),
        (Item("tests/manual/test_listed.py::test_b"), "everyday"),
        (Item("tests/django/test_system.py::test_b", ("long",)), "everyday"),
        (Item("tests/django/test_system.py::test_b", ("extended",), needs="cluster"), "gate"),
        (Item("tests/zmq/test_a.py::TestListed::test_b", ("long",)), "gate"),
        (Item("tests/zmq/test_a.py::test_listed[a::b]", ("long",)), "gate"),
        (Item("tests/zmq/test_a.py::test_listed_too", ("long",)), None),
    ],
    ids=str,
)
def test_a_test_is_in_the_one_tier_of_its_marks_and_its_folder(item, tier, monkeypatch):
    listed = ["tests/zmq/test_a.py::TestListed", "tests/zmq/test_a.py::test_listed"]
    table = {"a promise": listed, "a page": ["tests/manual/test_listed.py"]}
    systems = {"a system": ["tests/django/test_system.py"]}
    monkeypatch.setattr(tiers, "gate_list", lambda: {"everyday": systems, "subject": table})
    found = [name for name in tiers.TIERS if tiers.selected([item], name)]
    assert found == ([tier] if tier else [])


AXES = {
    "driver": ["asyncpg", "psycopg", "django", "sqlite3"],
    "worker": ["blocking", "async"],
    "size": ["1", "2", "3"],
}


@given(st.lists(st.sets(st.sampled_from(list(AXES))), min_size=1, max_size=4))
def test_the_choice_of_variants_keeps_each_function_value_variant_and_database(functions):
    cases = {
        f"test_{number}[{'-'.join(values)}]": dict(zip(sorted(axes), values, strict=True))
        for number, axes in enumerate(functions)
        for values in product(*(AXES[axis] for axis in sorted(axes)))
    }
    kept = variants.chosen(cases)
    for number, axes in enumerate(functions):
        own = [cases[test] for test in kept if test.startswith(f"test_{number}[")]
        assert 1 <= len(own) <= 4
        if "size" in axes:
            assert {case["size"] for case in own} == set(AXES["size"])
        if "driver" in axes:
            assert {case["driver"] == "sqlite3" for case in own} == {True, False}
    for axis in set().union(*functions):
        assert {cases[test].get(axis) for test in kept} >= set(AXES[axis])
    assert not variants.chosen(cases, running=kept)


@pytest.mark.parametrize(
    ("text", "is_left_out"),
    [
        ("pytestmark = pytest.mark.extended", True),
        ("pytestmark = pytest.mark.long", True),
        ("pytestmark = [\n    pytest.mark.slow,\n    pytest.mark.extended,\n]", True),
        ("pytestmark = [pytest.mark.slow]\n@pytest.mark.extended\ndef test_one(): ...", False),
        ("pytestmark = pytest.mark.slow\n@pytest.mark.extended\ndef test_one(): ...", False),
    ],
)
def test_make_test_skips_the_import_only_of_a_wholly_marked_file(
    text: str, is_left_out: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (path := tmp_path / "test_file.py").write_text(text)
    for tier in (*tiers.TIERS, None):
        monkeypatch.setattr(tiers, "_tier", tier)
        assert tiers.is_left_out(path) == (is_left_out and tier == "everyday")


@pytest.mark.extended
def test_each_name_in_the_gates_list_selects_a_test():
    files = sorted({test.partition("::")[0] for test in listed_tests()})
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *files]
    collected = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert listed_tests() - set().union(*map(tiers.names_of, collected)) == set()


def test_the_gate_keeps_each_extension_and_the_oldest_and_the_newest_stored_release():
    for extension in parts.BUILDS_ON:
        assert any(test.startswith(f"tests/{extension}/") for test in listed_tests()), extension
    for release in (RELEASES[0], RELEASES[-1]):
        assert any(f"stored-{release[:8]}" in test for test in listed_tests()), release
