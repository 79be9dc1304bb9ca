"""The systemd unit that ``ciphermq service install proxy`` writes."""

from __future__ import annotations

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
# Makes /run/{name} for the control socket and /var/lib/{name} for the configuration.
RuntimeDirectory={name}
StateDirectory={name}
# A session has two descriptors. This limit decides how many sessions the proxy accepts.
LimitNOFILE=200000
# The proxy tells its clients to go, and waits for them for 30 s (timeouts.drain).
TimeoutStopSec=60
{protection}

[Install]
WantedBy=multi-user.target
"""


def _make_unit(*, name: str, user: str, config: Path | None) -> str:
    path = Path(f"/var/lib/{name}/proxy.toml") if config is None else config.absolute()
    words = [
        *units.executable("ciphermq-proxy", "ciphermq.proxy.main"),
        *("--config", str(path), "--metrics", str(_METRICS_PORT)),
    ]
    return _UNIT.format(
        user=user,
        name=name,
        command=units.command_line(words),
        protection=units.hardening([Path(words[0]), path]),
    )


UNIT_MAKER: Final[UnitMaker] = _make_unit
