#!/usr/bin/env python3
"""Renews the certificates of a deployment in Kubernetes. Run it every hour on the CA's machine.

Usage: renew_certificates.py NAMESPACE/POD NAMESPACE/SECRET... [options of `ciphermq ca renew`]

The script runs `ciphermq ca renew` through a forwarded port of the broker's POD, which serves the
running clients. A new pod knows only what is in its Secret, so the script then writes the new
certificates and the CRL into each SECRET. It needs `ciphermq` and `kubectl` on the PATH. The exit
status is 0 only if the broker and all Secrets were updated.
"""

from __future__ import annotations

import base64
import itertools
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

BROKER_PORT = 7443
# Only these files of a Secret are written to the disk here, so no private key is.
PUBLIC_FILE = re.compile(r"crl\.pem|(cert\.pem|tls-cert\.pem|server\.crt)(\.former)?")


class Secret:
    """A Kubernetes Secret, whose certificates and CRL are copied to a directory and back."""

    def __init__(self, name: str, directory: Path) -> None:
        self._name = name
        self._directory = directory
        self._fetched: dict[str, Any] = {}

    def fetch(self) -> bool:
        """Copy the public files to the directory, and return whether that succeeded."""
        answer = self._kubectl("get", "--output=json")
        if answer is None:
            return False
        self._fetched = json.loads(answer)
        self._directory.mkdir()
        for name, text in self._fetched.get("data", {}).items():
            if PUBLIC_FILE.fullmatch(name):
                (self._directory / name).write_bytes(base64.b64decode(text))
        if not any(self._directory.iterdir()):
            print(f"the Secret {self._name} has no certificate to renew", file=sys.stderr)
            return False
        return True

    def update(self) -> bool:
        """Copy the directory's files into the Secret, and return whether that succeeded."""
        files = {
            path.name: base64.b64encode(path.read_bytes()).decode()
            for path in self._directory.iterdir()
            if PUBLIC_FILE.fullmatch(path.name)
        }
        # An operator may have put a new key into the Secret meanwhile, which our certificate
        # wouldn't match. With the version that we have read, Kubernetes then refuses the patch.
        version = self._fetched["metadata"]["resourceVersion"]
        patch = self._directory / "patch.json"
        patch.write_text(json.dumps({"metadata": {"resourceVersion": version}, "data": files}))
        return self._kubectl("patch", "--type=merge", f"--patch-file={patch}") is not None

    def _kubectl(self, verb: str, *options: str) -> bytes | None:
        """Return kubectl's output, or None if it has failed. It prints its own errors."""
        namespace, name = self._name.split("/")
        command = ["kubectl", "--namespace", namespace, verb, "secret", name, *options]
        done = subprocess.run(  # noqa: S603 - no shell
            [*command, "--request-timeout=60s"], stdout=subprocess.PIPE, check=False
        )
        return None if done.returncode else done.stdout


@contextmanager
def forwarded_port(pod: str) -> Iterator[int | None]:
    """Yield a local port that leads to the broker, or None if its pod is not running."""
    namespace, name = pod.split("/")
    command = ["kubectl", "--namespace", namespace, "port-forward", name, f":{BROKER_PORT}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:  # noqa: S603
        try:
            lines = process.stdout or ()
            matches = (re.match(r"Forwarding from \S+:(\d+) ", line) for line in lines)
            yield next((int(match[1]) for match in matches if match), None)
        finally:
            process.terminate()


def main(arguments: list[str]) -> int:
    """Renew the certificates, and return the exit status."""
    names = list(itertools.takewhile(lambda word: not word.startswith("-"), arguments))
    options = arguments[len(names) :]
    if not names[1:] or not all(re.fullmatch(r"[^/]+/[^/]+", name) for name in names):
        print(__doc__, file=sys.stderr)
        return 2
    pod, *names = names
    with tempfile.TemporaryDirectory() as mounts:
        secrets = [Secret(name, Path(mounts, name.replace("/", "_"))) for name in set(names)]
        # One missing Secret must not stop the renewal of everything else.
        fetched = [secret for secret in secrets if secret.fetch()]
        with forwarded_port(pod) as port:
            # If the broker is down, `ca renew` fails, but still writes a new CRL for the Secrets.
            url = [f"--url=cmq://localhost:{port}"] if port else []
            command = ["ciphermq", "ca", "renew", f"--mounts={mounts}", *url, *options]
            status = subprocess.run(command, check=False).returncode  # noqa: S603
        updated = [secret for secret in fetched if secret.update()]
    return status or int(len(updated) < len(secrets))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
