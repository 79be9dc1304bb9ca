"""A program that sends and receives with only the packages of the small installation."""

from __future__ import annotations

import subprocess
import sys

import pytest

from ciphermq.testing import TemporaryBroker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

_WITHOUT_THE_REST = """\
import re, sys
from importlib import metadata

kept = {"cryptography", "msgspec", "tomli", "tomlkit", "webencodings"}
wanted = [each for each in metadata.requires("ciphermq") if "extra" not in each]
names = {re.match(r"[\\w-]+", each)[0] for each in wanted}
modules = {"pynacl": "nacl", "python-pkcs11": "pkcs11", "pyzmq": "zmq"}
gone = {modules.get(name, name.replace("-", "_")) for name in names - kept} | {"kombu"}

class Gone:
    def find_spec(self, name, path=None, target=None):
        if name in gone:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Gone())
"""

_TALK = """
import ciphermq.sync
url, identity = sys.argv[1:]
with ciphermq.sync.connect(url, identity=identity) as client:
    client.register_key()
    client.sender("bob").send("hello")
    with client.receiver(limit=1) as messages:
        print([message.text for message in messages])
"""


def run(code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", _WITHOUT_THE_REST + code, *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


@pytest.mark.long
def test_a_small_installation_sends_and_receives() -> None:
    with TemporaryBroker() as broker:
        done = run(_TALK, broker.url, str(broker.identity("bob")))
    assert (done.stdout, done.returncode) == ("['hello']\n", 0), done.stderr


@pytest.mark.parametrize(
    ("code", "package"),
    [
        ("import ciphermq.__main__ as it; it.main()", "typer"),
        ("import ciphermq.proxy.main as it; it.main([])", "uvloop"),
        ("import ciphermq.zmq", "pyzmq"),
        ("from ciphermq import hsm", "python-pkcs11"),
        ("import ciphermq.kombu", "celery"),
    ],
)
def test_a_missing_package_is_named_with_its_install_command(code: str, package: str) -> None:
    done = run(code)
    assert done.returncode != 0
    assert f"pip install '{package}" in done.stderr + done.stdout
