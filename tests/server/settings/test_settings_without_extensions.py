"""A configuration in an installation without any extension."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq._common import extensions
from ciphermq.cli.main import run
from ciphermq.errors import NotInstalled
from ciphermq.server.settings import load_server_settings
from support.queues.deployment import make_deployment


@pytest.fixture(autouse=True)
def no_extensions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extensions, "registrations", dict)


def test_the_file_of_a_new_deployment_passes_the_check(tmp_path: Path) -> None:
    config = make_deployment(tmp_path).config
    assert run(["config", "check", "--strict", "--config", str(config)]) == 0


@pytest.mark.parametrize(
    ("text", "setting"),
    [
        ("[one_x]\nenabled = true", "one_x.enabled"),
        ('[server]\nconnection_type = "tls"', "connection_type"),
        ('[SERVER]\nconnection_type = "tls"\n[one_x]\nenabled = false', "connection_type"),
        ('connection_type = "tls"\naddress = "127.0.0.1:5672"', "connection_type"),
    ],
)
def test_a_setting_of_1x_names_the_extension(tmp_path: Path, text: str, setting: str) -> None:
    config = tmp_path / "config.toml"
    config.write_text(text)
    with pytest.raises(NotInstalled, match=setting) as caught:
        load_server_settings(config, secrets=False)
    assert caught.value.name == "ciphermq.v1"
    assert str(config) in str(caught.value)


def test_sections_that_switch_nothing_on_are_read_as_ever(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text(
        '[server]\nconnection_type = ""\n[one_x]\nenabled = false\ntls_1_2 = true\n'
        '[engine]\nkind = "embedded"\nvhost = "mine"'
    )
    settings = load_server_settings(config)
    assert (settings.one_x.tls_1_2, settings.engine.vhost) == (True, "mine")
