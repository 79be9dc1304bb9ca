"""``ciphermq identity passphrase`` and ``ciphermq ca passphrase``: change a passphrase.

The key files are encrypted with a random password, and the passphrase encrypts only that password.
So a change rewrites one small file, and leaves the keys as they are.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists
from ciphermq.cli.common import passphrases
from ciphermq.cli.common.identities import NameArgument
from ciphermq.cli.common.options import (
    PASSPHRASE_VARIABLE,
    HomeOption,
    JsonOption,
    home_directory,
)
from ciphermq.cli.common.output import print_json
from ciphermq.errors import UsageError

if TYPE_CHECKING:
    from ciphermq.crypto.pki.keyfile import PasswordFile

_CurrentOption = Annotated[
    Path | None,
    typer.Option(
        "--passphrase-file",
        help="File whose first line is the current passphrase. Otherwise "
        f"{PASSPHRASE_VARIABLE} or {PASSPHRASE_VARIABLE}_COMMAND, otherwise a prompt.",
        show_default=False,
    ),
]
_NewOption = Annotated[
    Path | None,
    typer.Option(
        "--new-passphrase-file",
        help="File whose first line is the new passphrase, or /dev/stdin for a pipe. Otherwise a "
        "prompt.",
        show_default=False,
    ),
]

_SOURCES: Final = (
    f"each passphrase file, {PASSPHRASE_VARIABLE}, and the secret that "
    f"{PASSPHRASE_VARIABLE}_COMMAND prints"
)


def of_identity(
    name: NameArgument,
    home: HomeOption = None,
    passphrase_file: _CurrentOption = None,
    new_passphrase_file: _NewOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change the passphrase of an encrypted identity. Its keys stay the same.

    An old copy of the identity still opens with the old passphrase. If its files may have been
    stolen, make a new identity instead.
    """
    from ciphermq.crypto.pki.keyfile import PasswordFile
    from ciphermq.identity import files, lookup

    path = lookup.find_to_change(name, home, "a new passphrase")
    if exists(path / files.HSM_WRAPPED):
        raise UsageError(
            f"a hardware token opens the keys in {path}, so they have no passphrase. To give them "
            f"one instead, run `ciphermq hsm unwrap --identity {shell_words(name)}`"
        )
    stored = PasswordFile(path / files.WRAPPED, files.PURPOSE, path / files.LOCK)
    copies = (
        f"{files.WRAPPED} in each mount and each copy of this identity, such as a Kubernetes "
        f"Secret: replace it with {stored.path} when you update that copy's passphrase"
    )
    exports = (
        "your backups and exports of this identity. If a platform has the identity in "
        "CIPHERMQ_IDENTITY_SECRET, export it again, and deploy the new value together with the "
        "new passphrase"
    )
    updates = (
        f"{_SOURCES}. A running program needs the new passphrase at its next start",
        copies,
        exports,
    )
    _change(stored, "identity", passphrase_file, new_passphrase_file)
    _report(stored, "identity", updates, as_json=as_json)


def of_ca(
    home: HomeOption = None,
    passphrase_file: _CurrentOption = None,
    new_passphrase_file: _NewOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change the passphrase of an encrypted CA. Its key stays the same.

    An old copy of the CA still opens with the old passphrase. If its files may have been stolen,
    create a new CA instead.
    """
    from ciphermq.deployment import Deployment

    stored = Deployment(home_directory(home)).authority().password_file
    timer = (
        "the renewal timer's passphrase, before its next hourly run: the file or the key service's "
        "secret that you gave to `ciphermq service install renewal`. Until then the timer renews "
        "no certificate and no CRL"
    )
    updates = (timer, _SOURCES, "your backups of the CA, and your spare copy of the passphrase")
    _change(stored, "CA", passphrase_file, new_passphrase_file)
    _report(stored, "CA", updates, as_json=as_json)


def _change(stored: PasswordFile, kind: str, file: Path | None, new_file: Path | None) -> None:
    what = f"the {kind} in {stored.path.parent}"
    if not exists(stored.path):
        raise UsageError(
            f"{what} has no passphrase, and this command adds none, because copies of its "
            f"unencrypted keys may exist. Make a new {kind} with a passphrase"
        )

    def checked(phrase: str | None) -> str | None:
        stored.read(phrase)
        return phrase

    # Check the current passphrase first, so that nobody types a new one twice in vain.
    current = passphrases.unlock(file, what, checked, needed=True)
    stored.change_passphrase(current, passphrases.replacement(new_file, what))


def _report(stored: PasswordFile, kind: str, updates: Sequence[str], *, as_json: bool) -> None:
    limit = (
        f"An old copy of {stored.path.name} and the old passphrase still open this {kind}'s key "
        f"files, even those that are made later. If its files may have been stolen, make a new "
        f"{kind}: see docs/runbooks/keys.md."
    )
    if as_json:
        print_json({"file": str(stored.path), "update": list(updates), "warnings": [limit]})
        return
    print(f"Changed the passphrase of the {kind} in {stored.path.parent}. Now update:")
    for update in updates:
        print(f"  - {update}")
    print(f"\n{limit}")
