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
    path = Path(f"/var/lib/{name}/proxy.toml") if config is None else config.absolute()
    words = [
        *units.executable("ciphermq-proxy", "ciphermq.proxy.main"),
        *("--config", str(path), "--metrics", str(_METRICS_PORT)),
    ]
    # CONFIG SAVE replaces the file by renaming another, so the proxy must write to the directory.
    directory = path.resolve().parent
    text = _UNIT.format(
        user=user,
        name=name,
        command=units.command_line(words),
        protection=units.hardening([Path(words[0]), path]),
        writable="" if config is None else f"ReadWritePaths={units.quoted(str(directory))}\n",
    )
    if config is None:
        return units.Unit(name, text, user)
    if _has_own_directory(path.resolve()):
        return units.Unit(name, text, user, owned=[directory], needed=[path])
    if not units.may_write(user, directory):
        units.warn(
            f"CONFIG SAVE will fail, because {user} can't write to {directory}: move {path.name} "
            f"into a directory of its own, such as /etc/{name}"
        )
    return units.Unit(name, text, user, needed=[path])


def _has_own_directory(config: Path) -> bool:
    """Return whether the directory of `config` is new, or has only that file and files it names."""
    directory = config.parent
    try:
        entries = list(directory.iterdir())
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    # A directory such as /srv or /var/tmp is for everybody, even while it is empty.
    if directory.parent == Path("/") or directory.stat().st_mode & stat.S_ISVTX:
        return False
    named = {config.name, *re.split(r"""["'/]""", units.read(config))}
    return all(each.is_file() and each.name in named for each in entries)


UNIT_MAKER: Final[UnitMaker] = _make_unit
