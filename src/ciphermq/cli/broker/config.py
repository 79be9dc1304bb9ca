"""``ciphermq config``: check and show a server's configuration."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from ciphermq.cli.broker.server import ConfigOption
from ciphermq.cli.common.loop import run
from ciphermq.cli.common.options import HomeOption, JsonOption, home_directory
from ciphermq.cli.common.output import print_json, printable
from ciphermq.errors import ConfigError


def check(
    config: ConfigOption = None,
    home: HomeOption = None,
    strict: Annotated[
        bool, typer.Option("--strict", help="End with status 2 if there is a warning.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Check whether a server would start with this configuration and this environment.

    The command also reads the files that the configuration names, but doesn't open the journal. It
    warns of settings that can have no effect, of a CA's or a client's keys in storage.directory,
    and of connections to RabbitMQ or PostgreSQL over a network without verified TLS. It connects
    only to engine.management_urls, to warn of RabbitMQ policies that can lose messages, and of
    queues that lack replicas, which don't fail --strict. At the end it lists which security
    features are on and off.
    """
    from ciphermq.cli.common import protections
    from ciphermq.cli.systemd.key_search import storage_warnings
    from ciphermq.server.assembly import check_dates
    from ciphermq.server.catalog.configured import configured_catalog
    from ciphermq.server.cluster_extension import (
        RABBITMQ_ENGINE,
        check_cluster_extension,
        cluster_extension,
        missing_cluster_warnings,
    )
    from ciphermq.server.settings import check_files, load_server_settings
    from ciphermq.server.settings.connections import postgresql_warnings, rabbitmq_warnings
    from ciphermq.server.settings.ineffective import ineffective_settings
    from ciphermq.transport.address import ZMQ_SCHEME
    from ciphermq.transport.extensions import TRANSPORTS

    path = config if config is not None else home_directory(home) / "server" / "config.toml"
    settings = load_server_settings(path)
    check_files(settings, path)
    check_cluster_extension(settings)
    if (zmq := settings.server.zmq_address) is not None:
        TRANSPORTS.get(ZMQ_SCHEME, needed_by="server.zmq_address", extension="zmq")
    protected = protections.of_broker(settings, check_dates(settings, path))
    policies = None
    if settings.engine.kind == "rabbitmq":
        policies = run(cluster_extension(RABBITMQ_ENGINE).check_config(settings.engine))
    catalog = configured_catalog(settings, make_key=False).stats()["kind"]
    warnings = [
        *rabbitmq_warnings(settings),
        *postgresql_warnings(settings, os.environ),
        *ineffective_settings(settings, os.environ),
        *missing_cluster_warnings(settings),
        *storage_warnings(settings),
        *(policies.warnings if policies else ()),
    ]
    if strict and (faults := [*warnings, *settings.left_out]):
        raise ConfigError(f"{path}: {'. '.join(faults)}")
    warnings += policies.advice if policies else ()
    over_zmq = f"{ZMQ_SCHEME}://{zmq}" if zmq is not None else None
    if as_json:
        found = {
            "good": True,
            "config": str(path),
            "address": str(settings.server.address),
            "zmq_address": over_zmq,
            "one_x": settings.one_x.enabled,
            **protections.as_json(protected),
        }
        if policies is not None:
            found["policies_checked"] = policies.checked
        warnings += settings.left_out
        print_json(found | ({"warnings": warnings} if warnings else {}))
        return
    for warning in warnings:
        typer.echo(printable(f"ciphermq: warning: {warning}"), err=True)
    where = " and ".join(filter(None, (str(settings.server.address), over_zmq)))
    queues = ", queues in RabbitMQ" if settings.engine.kind == "rabbitmq" else ""
    typer.echo(f"{path} is good: {where}, catalog in {catalog}{queues}")
    if policies is not None:
        typer.echo(f"The logins to RabbitMQ and PostgreSQL were not tested. {policies.summary}.")
    if settings.server.connection_type is not None:
        typer.echo(
            "It is a configuration of CipherMQ 1.x, so 1.x clients can connect, also with TLS "
            "1.2. `ciphermq config show` shows the settings that it implies."
        )
    for sentence in settings.left_out:
        typer.echo(sentence)
    protections.print_list(protected)


def show(config: ConfigOption = None, home: HomeOption = None, as_json: JsonOption = False) -> None:
    """Print the value of every setting, whether from the environment, the file or a default.

    Passwords and keys are not shown.
    """
    from ciphermq.server.settings import load_server_settings, render_settings

    path = config if config is not None else home_directory(home) / "server" / "config.toml"
    settings = load_server_settings(path)
    if as_json:
        print_json(settings.model_dump(mode="json"))
    else:
        typer.echo(render_settings(settings), nl=False)


group = typer.Typer(
    name="config", help="Check and show a server's configuration.", no_args_is_help=True
)
group.command()(check)
group.command()(show)
