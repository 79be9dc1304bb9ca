"""``ciphermq config``: check and show a server's configuration."""

from __future__ import annotations

import typer

from ciphermq.cli.broker.server import ConfigOption
from ciphermq.cli.common.options import HomeOption, JsonOption, home_directory
from ciphermq.cli.common.output import print_json


def check(
    config: ConfigOption = None, home: HomeOption = None, as_json: JsonOption = False
) -> None:
    """Check whether a server would start with this configuration and this environment.

    Reads the files that it names too, but connects to nothing and opens no journal.
    """
    from ciphermq.cli.broker.serve import check_dates, cluster_options
    from ciphermq.net.address import ZMQ_SCHEME
    from ciphermq.server.catalog.configured import configured_catalog
    from ciphermq.settings import check_files, load_server_settings

    path = config if config is not None else home_directory(home) / "server" / "config.toml"
    settings = load_server_settings(path)
    check_files(settings, path)
    check_dates(settings)
    if settings.engine.kind == "rabbitmq":
        cluster_options(settings.engine)
    catalog = configured_catalog(settings, make_key=False).stats()["kind"]
    zmq = settings.server.zmq_address
    over_zmq = f"{ZMQ_SCHEME}://{zmq}" if zmq is not None else None
    if as_json:
        facts = {"address": str(settings.server.address), "zmq_address": over_zmq}
        print_json({"good": True, "config": str(path), **facts, "one_x": settings.one_x.enabled})
        return
    where = " and ".join(filter(None, (str(settings.server.address), over_zmq)))
    queues = ", queues in RabbitMQ" if settings.engine.kind == "rabbitmq" else ""
    typer.echo(f"{path} is good: {where}, catalog in {catalog}{queues}")
    if queues:
        typer.echo("It was not tried whether RabbitMQ and PostgreSQL let the server in.")
    if settings.server.connection_type is not None:
        typer.echo(
            "It is a configuration of CipherMQ 1.x, so 1.x clients can connect, also with TLS "
            "1.2. Every client may do everything, and no certificate is revoked. `ciphermq config "
            "show` shows all of it."
        )
    for sentence in settings.left_out:
        typer.echo(sentence)


def show(config: ConfigOption = None, home: HomeOption = None, as_json: JsonOption = False) -> None:
    """Print every value, from the environment, the file or the defaults.

    Passwords and keys are not shown.
    """
    from ciphermq.settings import load_server_settings, render_settings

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
