"""What `ciphermq run` prints of an application's exceptions and of its own log."""

from __future__ import annotations

import json
import logging
import sys
from functools import partial

import pytest

from ciphermq import Service
from ciphermq._common.telemetry.formats import ConsoleFormatter, JsonFormatter
from service.helpers.service_processes import started
from support.queues.services import place
from support.waiting import until_async

pytestmark = pytest.mark.extended

MODULE = """
import logging, logging.config
import ciphermq
log = logging.getLogger("billing.prices")
{set_up}
log.info("prices loaded")
service = ciphermq.Service("billing", database="billing.db")

def look_up_price():
    raise LookupError("the price list is empty")

@service.handler(senders="shop")
def bill(order: dict, db):
    {in_handler}
    print("printed")
    log.info("billing order %d", order["id"])
    log.debug("a detail")
    look_up_price()
"""

RICH = """
import rich.console, rich.logging
console = rich.console.Console(width=500, color_system=None)
logging.basicConfig(handlers=[rich.logging.RichHandler(console=console)])
"""
DICT_CONFIG = """logging.config.dictConfig({
    "version": 1, "handlers": {"all": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["all"], "level": "INFO"}, "loggers": {"billing": {}}})"""


@pytest.mark.parametrize(
    ("set_up", "in_handler", "line"),
    [
        ("", "", "info     billing order 1  logger=billing.prices"),
        ("logging.basicConfig(format='own: %(message)s')", "", "own: billing order 1"),
        ("", "logging.basicConfig(format='late: %(message)s')", "late: billing order 1"),
        (DICT_CONFIG, "", "\nbilling order 1"),
        (RICH, "", "billing order 1"),
    ],
    ids=["none", "basicConfig", "late", "dictConfig", "rich"],
)
def test_the_log_has_the_traceback_and_the_applications_lines_once(
    set_up, in_handler, line, tmp_path, broker, shop
):
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    place(shop, 1)
    with started(broker, tmp_path, MODULE.format(set_up=set_up, in_handler=in_handler)) as program:
        log = program.wait_for("a message is rejected")
    once = ("prices loaded", "printed", line, "in look_up_price", "LookupError: the price list")
    assert [log.count(each) for each in once] == [1] * len(once), log
    assert "a detail" not in log
    has_default_format = "error    a message is rejected" in log
    assert has_default_format == (not set_up and not in_handler), log


@pytest.mark.parametrize("error", ["KeyError", "ciphermq.errors.UsageError"])
@pytest.mark.parametrize("call", ["prepare(None)", "service.on_start(prepare)"])
def test_an_error_at_the_start_shows_the_applications_line(error, call, tmp_path, broker):
    module = (
        "import ciphermq\nservice = ciphermq.Service('billing', database='billing.db')\n"
        f"def prepare(db):\n    raise {error}('no prices')\n{call}\n"
    )
    with started(broker, tmp_path, module) as program:
        assert program.process.wait() == (1 if error == "KeyError" else 2)
        assert 'app.py", line 4, in prepare' in program.log
        assert "importlib" not in program.log


@pytest.mark.parametrize("formatter", [ConsoleFormatter(), JsonFormatter()])
def test_each_format_has_the_traceback(formatter):
    try:
        json.loads("\x1b")
    except ValueError:
        record = logging.makeLogRecord({"name": "app", "msg": "failed", "exc_info": sys.exc_info()})
    text = formatter.format(record)
    assert "in raw_decode" in text
    assert "JSONDecodeError" in text


@pytest.mark.parametrize("when", ["before", "while it runs"])
async def test_a_running_service_logs_although_its_loggers_were_disabled(
    when, file, broker, caplog, monkeypatch
):
    service = Service("billing", database=file, identity=broker.identity("billing"))

    @service.handler(senders="billing")
    def job(what: str, db):
        raise LookupError("no prices")

    # `fileConfig` does this to every logger, but would also remove pytest's handlers.
    disable = partial(monkeypatch.setattr, logging.getLogger("ciphermq.client"), "disabled", True)
    if when == "before":
        disable()
    async with service.lifespan():
        if when != "before":
            disable()
        with service.transaction() as db:
            service.send(db, "job", to="billing")
        await until_async(lambda: "a message is rejected" in caplog.text)
    assert caplog.text.count("a handler failed") == 2
    assert "the service is ready" not in caplog.text  # the root logger's level still applies


SETTINGS = """
INSTALLED_APPS = ["ciphermq.django"]
LOGGING = {{"version": 1, "handlers": {{"all": {{"class": "logging.StreamHandler"}}}}}} | {config}
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("config", "has_own_info", "has_our_info"),
    [
        ({}, True, True),
        ({"root": {"handlers": ["all"], "level": "WARNING"}}, False, True),
        ({"root": {"handlers": ["all"], "level": "ERROR"}}, False, False),
        ({"loggers": {"ciphermq.client": {"handlers": ["all"], "level": "WARNING"}}}, True, False),
    ],
)
def test_djangos_command_keeps_the_projects_levels(
    config, has_own_info, has_our_info, tmp_path, broker, shop
):
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    place(shop, 1)
    (tmp_path / "settings.py").write_text(SETTINGS.format(config=config))
    module = MODULE.format(set_up="", in_handler="")
    with started(
        broker, tmp_path, module, "django ciphermq_run app --settings settings"
    ) as program:
        program.wait_for("a message is rejected")
        program.process.terminate()
        program.process.wait()
    lines = ("billing order 1", "the service has stopped", "a message is rejected")
    assert [program.log.count(each) for each in lines] == [has_own_info, has_our_info, 1]
