"""The environment variables that name a client's broker and identity, and loading that identity.

`connect` imports this module, so it must load quickly. The identity's code is imported only when an
identity is opened.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists

if TYPE_CHECKING:
    from ciphermq.identity.identity import Identity

HOME_VARIABLE: Final = "CIPHERMQ_HOME"
IDENTITY_VARIABLE: Final = "CIPHERMQ_IDENTITY"
PASSPHRASE_VARIABLE: Final = "CIPHERMQ_PASSPHRASE"  # noqa: S105 - its name, not its value
URL_VARIABLE: Final = "CIPHERMQ_URL"


@holds_secrets
def load_identity(selector: str | Path | None, passphrase: str | None) -> Identity:
    """Open the identity that `connect` selects by these two arguments.

    Raises as `Identity.load` does.

    This call blocks: it reads files, and deriving a key from a passphrase takes half a second.
    """
    from ciphermq.identity import files, lookup
    from ciphermq.identity.identity import Identity

    chosen = selector or os.environ.get(IDENTITY_VARIABLE)
    home = os.environ.get(HOME_VARIABLE)
    deployment = Path(home) if home else None
    path = lookup.find_for_client(None if chosen is None else str(chosen), deployment)
    if passphrase is not None or not exists(path / files.WRAPPED):
        return Identity.load(path, passphrase)
    from ciphermq._common import key_service

    identity = Identity.load(path, key_service.from_environment(PASSPHRASE_VARIABLE))
    identity.key_commands = key_service.command_for(PASSPHRASE_VARIABLE)
    return identity
