"""How ``--batch`` and ``--keys`` change the drill's copy of the example shop."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final, NamedTuple

from drill import ledger
from support.user.pages import ROOT

_HANDLER: Final = "@service.handler("
_LEDGER: Final = {"shop.py": "send_bookings(service, app)", "billing.py": "enter_bookings(service)"}


class Variant(NamedTuple):
    """By default the example is unchanged."""

    batch: int = 0
    """Every handler's `batch`."""
    keys: int = 0
    """The number of accounts in `ledger`."""

    def write_code(self, directory: Path) -> None:
        """Put the services' code into a new directory."""
        shutil.copytree(ROOT / "examples/shop", directory)
        if self.keys:
            shutil.copy(ledger.__file__, directory)
            for name, call in _LEDGER.items():
                with (directory / name).open("a") as file:
                    file.write(f"\nimport ledger\nledger.{call}\n")
        if self.batch:
            for path in directory.glob("*.py"):
                code = path.read_text()
                path.write_text(code.replace(_HANDLER, f"{_HANDLER}batch={self.batch}, "))


UNCHANGED: Final = Variant()
