"""The guide's code runs, and its own test passes."""

import re
import sys
from pathlib import Path
from types import ModuleType

from support.services import invoices, place

GUIDE = Path(__file__).resolve().parents[2] / "docs" / "guides" / "service.md"


def test_the_guide(tmp_path, broker, monkeypatch):
    monkeypatch.setitem(sys.modules, "guide", guide := ModuleType("guide"))
    exec("".join(re.findall(r"(?s)```python\n(.*?)```", GUIDE.read_text())), vars(guide))
    guide.test_an_order_is_billed(broker, tmp_path)
    guide.remind(1)
    broker.wait_until_idle()
    texts = {each.text for each in broker.connect_sync("shop").fetch(messages=9)}
    assert texts == {'{"invoice":1}', '{"reminder":1}'}


def test_the_guide_to_batches(file, broker, shop):
    (code,) = re.findall(r"(?s)```python\n(.*?)```", GUIDE.with_name("batch.md").read_text())
    exec(code, names := {})
    broker.run(names["service"], database=file)
    place(shop, *range(70))
    broker.wait_until_idle()
    assert invoices(names["service"]) == list(range(70))
