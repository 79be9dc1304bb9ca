"""``ciphermq dev``: its arguments."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ciphermq._common.installed import needing
from ciphermq.cli.common.options import HomeOption, home_directory


def dev(
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODULE:NAME]...",
            help="The services, each as for `ciphermq run`. Without any, only the broker runs.",
            show_default=False,
        ),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65535,
            help="The broker's port. Default: the port of the last start, at first 7443, or a "
            "free one if that is in use.",
            show_default=False,
        ),
    ] = None,
    watch: Annotated[
        list[Path] | None,
        typer.Option(
            exists=True,
            file_okay=False,
            help="A directory with code outside the current one; repeat it for more.",
            show_default=False,
        ),
    ] = None,
    home: HomeOption = None,
) -> None:
    """Run a broker and your services for development, and restart a service when its code changes.

    It makes ./ciphermq if there is none, and adds identities for the services and for the senders
    that their handlers name. Their keys are not encrypted, so it refuses a deployment whose CA has
    a passphrase or whose broker is not on loopback. Beside Django's manage.py, the services get
    that project's settings. Ctrl-C stops everything, and the next start has all messages.
    """
    import asyncio

    with needing("ciphermq dev"):
        from ciphermq.cli.dev.changes import watched_directories
        from ciphermq.cli.dev.local_deployment import LocalDeployment
        from ciphermq.cli.dev.log import MergedLog
        from ciphermq.cli.dev.supervisor import DevSupervisor

    services = list(dict.fromkeys(targets or ()))
    log = MergedLog(services)
    deployment = LocalDeployment(home_directory(home), port, log)
    supervisor = DevSupervisor(deployment, services, log)
    raise typer.Exit(asyncio.run(supervisor.run(watched_directories(services, watch or ()))))
