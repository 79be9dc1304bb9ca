"""Beside an application's `RichHandler`, each line of our log is printed once."""

from __future__ import annotations

import logging

import pytest
from rich.console import Console
from rich.logging import RichHandler

from ciphermq.cli.common.logs import logging_to_stderr


@pytest.mark.parametrize("setting", ["default", "level", "filter", "quiet"])
def test_a_line_is_printed_once(setting, capsys, monkeypatch):
    handler = RichHandler(console=Console(width=500, color_system=None, quiet=setting == "quiet"))
    if setting == "level":
        handler.setLevel(logging.ERROR)
    if setting == "filter":
        handler.addFilter(logging.Filter("billing"))
    with monkeypatch.context() as patch, logging_to_stderr():
        patch.setattr(logging.root, "handlers", [handler])
        logging.getLogger("ciphermq.client").warning("the broker is unavailable")
    assert "".join(capsys.readouterr()).count("the broker is unavailable") == 1
