"""Optional packages, and the error for one that is missing.

The packages of the manual's minimal installation are enough to send and receive. Other packages are
imported only when a feature needs them, inside a `needing` block. So the other features work
without those packages, and an error names the one that is missing.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common import linux_only
from ciphermq.errors import NotInstalled

_PACKAGES: Final = {
    "click": "typer",
    "kombu": "celery",
    "nacl": "pynacl",
    "pkcs11": "python-pkcs11",
    "prometheus_client": "prometheus-client",
    "pydantic_settings": "pydantic-settings",
    "zmq": "pyzmq",
}
"""Maps a module's name to the name of the package to install for it, where the two differ."""


@contextmanager
def needing(purpose: str) -> Iterator[None]:
    """Turn a failed import in the block into `NotInstalled`, which says what to install.

    This applies to CipherMQ's own dependencies and extensions. `purpose` names the feature that
    needs the import.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        module, _, within = (error.name or "").partition(".")
        if module == "ciphermq" and "." not in within:
            raise missing_extension(purpose, within) from error
        requirement = _requirement(_PACKAGES.get(module, module))
        if requirement is None:
            raise
        raise NotInstalled(
            f"{purpose} needs a package that is not installed here: pip install '{requirement}'",
            name=error.name,
        ) from error


def missing_extension(purpose: str, extension: str) -> NotInstalled:
    """Return the error for a setting or a command whose extension is removed or refused."""
    if linux_only.is_refused(extension):
        return linux_only.refusal(purpose)
    name = f"ciphermq.{extension}"
    return NotInstalled(
        f"{purpose} needs the extension {name}, which was removed from this installation: "
        "install the whole package ciphermq",
        name=name,
    )


def _requirement(package: str) -> str | None:
    """Return CipherMQ's requirement for `package`, with its version range.

    Return None if neither CipherMQ nor one of its extras requires the package.
    """
    from importlib import metadata  # slow to import, and only an error needs it

    try:
        wanted = metadata.requires("ciphermq") or []
    except metadata.PackageNotFoundError:  # CipherMQ runs from source, without being installed
        return package
    for requirement in wanted:
        versions, _, marker = requirement.partition(";")
        if "dev" not in marker and re.match(rf"{re.escape(package)}\b(?!-)", versions):
            return versions.strip()
    return None
