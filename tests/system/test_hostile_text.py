"""Names with control characters reach no terminal raw, and deep TOML gets a plain refusal."""

from __future__ import annotations

import unicodedata
from pathlib import Path
from pkgutil import resolve_name

import pytest

from ciphermq.errors import ConfigError
from ciphermq.http.metrics import Family, render

NAMES = ["a\x1b[2J", "a\\x1b[2J", "a\\x5cx1b[2J", "b\r\x00", "c\x7f\x9b", "d\nfake 1"]


def controls(text: str) -> set[str]:
    return {each for each in text if unicodedata.category(each) == "Cc"} - {"\n"}


def test_metrics_escape_control_characters_and_keep_names_apart() -> None:
    ordinary = "grün\u00a0\u200c"
    values = {"size": [((name,), 1.0) for name in [*NAMES, ordinary]]}
    page = render("x_", [Family("size", "gauge", "A size.", ("queue",))], values).decode()
    assert not controls(page)
    assert len({line for line in page.split("\n") if line.startswith("x_")}) == len(NAMES) + 1
    assert f'queue="{ordinary}"' in page


@pytest.mark.needs("proxy")
def test_the_proxys_listings_escape_control_characters() -> None:
    from ciphermq.proxy.stats.counts import NO_COUNTS, Snapshot, StatTotals
    from ciphermq.proxy.stats.formats import show

    totals = StatTotals()
    for table in (totals.vhosts, totals.sources, totals.backends):
        table.update(dict.fromkeys(NAMES, NO_COUNTS))
    text = show("human", "all")(Snapshot(totals, 0.0, 0.0, 1, 0, {}))
    assert not controls(text)
    assert "\nfake" not in text


DEEP = {
    "lists": "a = " + "[" * 50_000 + "]" * 50_000,
    "lists that the parser takes": "a = " + "[" * 400 + "]" * 400,
    "inline tables": "a = " + "{a = " * 5000 + "1" + "}" * 5000,
    "a dotted key": "a." * 100_000 + "a = 1",
    "a dotted key inline": "a = {" + "a." * 2000 + "a = 1}",
    "a heading": "[timeouts" + '."a"' * 100_000 + "]",
}


@pytest.mark.parametrize("kind", DEEP)
@pytest.mark.parametrize(
    "reader",
    [
        "server.settings.loader:load_server_settings",
        "identity.files:IdentitySettings.read",
        pytest.param("proxy.config:load", marks=pytest.mark.needs("proxy")),
    ],
)
def test_deep_toml_is_refused_with_its_limit(tmp_path: Path, reader: str, kind: str) -> None:
    path = tmp_path / "identity.toml"
    path.write_text(DEEP[kind])
    with pytest.raises(ConfigError, match="100 levels"):
        resolve_name(f"ciphermq.{reader}")(tmp_path if "identity" in reader else path)
