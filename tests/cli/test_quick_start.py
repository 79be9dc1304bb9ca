"""A command starts with only what it needs, and behaves as if it had loaded everything."""

import os
import subprocess
import sys

import pytest
import typer

from ciphermq.cli import commands
from ciphermq.cli.main import make_app, run
from ciphermq.testing import TemporaryBroker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


def test_each_command_is_listed_under_its_own_name():
    assert set(typer.main.get_command(make_app()).commands) == set(commands.NAMES)
    for name in commands.NAMES:
        assert list(typer.main.get_command(make_app(name)).commands) == [name]


@pytest.mark.parametrize("word", ["-h", "--help"])
def test_the_help_is_that_of_the_whole_application(word, capsys):
    assert run([word]) == 0
    quick = capsys.readouterr().out
    typer.main.get_command(make_app())(args=[word], prog_name="ciphermq", standalone_mode=False)
    assert quick == capsys.readouterr().out
    assert "receive" in quick


@pytest.mark.long
def test_send_loads_neither_the_server_nor_other_commands(tmp_path):
    program = (
        "import sys\n"
        "from ciphermq.cli.main import run\n"
        "status = run(sys.argv[1:])\n"
        "heavy = {'asyncpg', 'rich', 'ciphermq.server',"
        " 'ciphermq.cli.broker', 'ciphermq.cli.identities'}\n"
        "sys.exit(status or ' '.join(heavy & set(sys.modules)) or 0)\n"
    )
    with TemporaryBroker() as broker:
        broker.identity("bob")
        words = ["send", "bob", "--home", str(tmp_path), "--ttl", "1h"]
        ended = subprocess.run(
            [sys.executable, "-c", program, *words],
            input="hello\n",
            capture_output=True,
            text=True,
            env={**os.environ, **broker.environment("alice")},
            timeout=TIMEOUT,
        )
    assert ended.returncode == 0, ended.stderr


def test_only_the_first_garbage_collection_is_postponed():
    program = (
        "import contextlib, gc\n"
        "from ciphermq.__main__ import main\n"
        "usual = gc.get_threshold()\n"
        "with contextlib.suppress(SystemExit):\n"
        "    main()\n"
        "assert gc.get_threshold() > usual\n"
        "gc.collect(0)\n"
        "assert (gc.get_threshold(), gc.callbacks) == (usual, [])\n"
    )
    subprocess.run([sys.executable, "-c", program, "--version"], check=True, timeout=TIMEOUT)
