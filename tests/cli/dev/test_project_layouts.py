"""A service starts from a project that is not installed, by its module's name or its file."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.cli.messages.run import load_service
from ciphermq.errors import UsageError

pytestmark = pytest.mark.extended

SERVICE = 'import ciphermq\nservice = ciphermq.Service("billing", database="billing.db")\n'
HANDLER = """
from {module} import service

@service.handler(senders=["shop"])
def bill(order: dict, db): ...
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each])
    yield
    for name in [each for each in sys.modules if each.startswith("layout_")]:
        del sys.modules[name]


def save(path: str, text: str = "") -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.mark.parametrize("line", ["import layout_app.jobs.handlers", "from . import handlers"])
@pytest.mark.parametrize(
    ("root", "target"),
    [
        ("src", "layout_app.jobs.billing"),
        ("src", "src/layout_app/jobs/billing.py"),
        ("src", "./src/layout_app/jobs/billing.py:service"),
        (".", "layout_app/jobs/billing.py"),
        ("services/one/src", "services/one/src/layout_app/jobs/billing.py"),
    ],
)
def test_a_package_is_imported_once(root: str, target: str, line: str) -> None:
    save(f"{root}/layout_app/__init__.py")
    save(f"{root}/layout_app/jobs/__init__.py")
    save(f"{root}/layout_app/jobs/billing.py", SERVICE + line)
    save(f"{root}/layout_app/jobs/handlers.py", HANDLER.format(module="layout_app.jobs.billing"))
    assert len(load_service(target)._handlers) == 1


@pytest.mark.parametrize("target", ["layout_worker", "layout_worker.py"])
def test_a_module_at_the_top_imports_from_src(target: str) -> None:
    save("src/layout_app/__init__.py", SERVICE)
    save("layout_worker.py", "from layout_app import service")
    assert load_service(target).name == "billing"


def test_a_file_that_ignores_its_package_is_imported_by_its_bare_name() -> None:
    save("app/__init__.py")
    save("app/layout_billing.py", SERVICE + "import layout_handlers")
    save("app/layout_handlers.py", HANDLER.format(module="layout_billing"))
    assert len(load_service("app/layout_billing.py")._handlers) == 1


def test_a_file_in_a_package_with_a_standard_modules_name_starts() -> None:
    save("logging/__init__.py")
    save("logging/layout_billing.py", SERVICE)
    assert load_service("logging/layout_billing.py").name == "billing"


@pytest.mark.parametrize(
    ("file", "target"),
    [
        ("queue.py", "queue"),
        ("queue.py", "queue.py:service"),
        ("time.py", "time"),
        ("src/email.py", "email"),
        ("json/__init__.py", "json"),
    ],
)
def test_a_module_that_a_standard_one_hides_is_to_be_renamed(file: str, target: str) -> None:
    save(file, SERVICE)
    with pytest.raises(UsageError, match="standard library has a module of that name"):
        load_service(target)


def test_a_module_without_a_service_is_to_define_one() -> None:
    save("layout_empty.py")
    with pytest.raises(UsageError, match="define `service = "):
        load_service("layout_empty")
