"""The systemd unit that ``ciphermq service install proxy`` writes."""

from __future__ import annotations

import re
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ciphermq.cli.systemd import units

if TYPE_CHECKING:
    from ciphermq.cli.systemd.service import UnitMaker

_METRICS_PORT: Final = 9419

_SYSTEM_DIRECTORIES: Final = (
    "/etc/default",
    "/etc/opt",
    "/usr/local/etc",
    "/var/local",
    "/var/opt",
)
"""The directories below the top level that are for all programs, and may still be empty."""

_UNIT: Final = """\
[Unit]
Description=CipherMQ AMQP proxy
After=network-online.target
Wants=network-online.target

[Service]
Type=notify
# A restart without an interruption (SIGUSR2) makes another process the main one.
NotifyAccess=all
User={user}
ExecStart={command}
ExecReload=/bin/kill -HUP $MAINPID
Restart=on-failure
# The proxy replaces a worker that the kernel has killed for its memory.
OOMPolicy=continue
# Makes /run/{name} for the control socket and /var/lib/{name} for the configuration.
RuntimeDirectory={name}
StateDirectory={name}
# A session has two descriptors. This limit decides how many sessions the proxy accepts.
LimitNOFILE=200000
# The proxy tells its clients to go, and waits for them for 30 s (timeouts.drain).
TimeoutStopSec=60
{protection}
{writable}
[Install]
WantedBy=multi-user.target
"""


def _make_unit(*, name: str, user: str, config: Path | None) -> units.Unit:
    state = Path("/var/lib", name)
    path = state / "proxy.toml" if config is None else config.absolute()
    words = [
        *units.executable("ciphermq-proxy", "ciphermq.proxy.main"),
        *("--config", str(path), "--metrics", str(_METRICS_PORT)),
    ]
    # CONFIG SAVE replaces the file by renaming another, so the proxy must write to the directory.
    directory = path.resolve().parent
    is_shared = _is_shared(directory, user)
    is_own = not is_shared and _is_alone(path.resolve())
    # Root may write almost everywhere, so root's permission doesn't show whose directory this is.
    is_granted = not is_shared and user != "root" and units.may_write(user, directory)
    is_writable = config is not None and (is_own or is_granted)
    text = _UNIT.format(
        user=user,
        name=name,
        command=units.command_line(words),
        protection=units.hardening([Path(words[0]), path]),
        writable=f"ReadWritePaths={units.quoted(str(directory))}\n" if is_writable else "",
    )
    if config is None:
        return units.Unit(name, text, user)
    if is_own:
        return units.Unit(name, text, user, owned=[directory], needed=[path])
    if not is_writable and not directory.is_relative_to(state):
        units.warn(
            f"CONFIG SAVE will fail, because the proxy may not write to {directory}: move "
            f"{path.name} into a directory of its own, such as /etc/{name}"
        )
    return units.Unit(name, text, user, needed=[path])


def _is_shared(directory: Path, user: str) -> bool:
    """Return whether `directory` is for all programs even while it is empty, as /srv is."""
    if str(directory) in _SYSTEM_DIRECTORIES:
        return True
    try:
        if units.owner(directory) == user != "root":
            return False
        return directory.parent == Path("/") or bool(directory.stat().st_mode & stat.S_ISVTX)
    except OSError:
        return False


def _is_alone(config: Path) -> bool:
    """Return whether the directory of `config` is new, or has only that file and files it names."""
    try:
        entries = list(config.parent.iterdir())
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    named = {config.name, *re.split(r"""["'/]""", units.read(config))}
    return all(each.is_file() and each.name in named for each in entries)


UNIT_MAKER: Final[UnitMaker] = _make_unit
