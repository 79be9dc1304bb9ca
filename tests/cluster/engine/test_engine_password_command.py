"""A cluster's server gets the passwords of RabbitMQ and PostgreSQL from commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq._common import key_service_watch
from ciphermq.errors import KeyServiceFailed
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.assembly import assemble
from ciphermq.server.settings import DatabaseSection, load_server_settings
from support.queues.deployment import make_deployment
from support.queues.engine_kit import batch, publish_at_last
from support.rabbit.rabbitmq import Vhost
from support.sql.postgres import PASSWORD, USER

pytestmark = pytest.mark.extended


async def test_a_server_needs_its_password_commands_only_to_start(
    vhost: Vhost, database: DatabaseSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_service_watch, "KEY_SERVICE_RETRY", 0.01)
    node, engine_file, database_file = vhost.node, tmp_path / "engine", tmp_path / "database"
    for name, value in {
        "ENGINE__KIND": "rabbitmq",
        "ENGINE__ADDRESSES": f"127.0.0.1:{node.port}",
        "ENGINE__VHOST": vhost.name,
        "ENGINE__USER": node.user,
        "ENGINE__PASSWORD_COMMAND": f"cat {engine_file}",
        "DATABASE__HOST": "127.0.0.1",
        "DATABASE__PORT": str(database.port),
        "DATABASE__USER": USER,
        "DATABASE__DBNAME": database.dbname,
        "DATABASE__PASSWORD_COMMAND": f"cat {database_file}",
        "HTTP__ADDRESS": "",
    }.items():
        monkeypatch.setenv(f"CIPHERMQ_{name}", value)
    settings = load_server_settings(make_deployment(tmp_path).config)
    database_file.write_text(f"{PASSWORD}\n")
    with pytest.raises(KeyServiceFailed, match=r"engine\.password_command"):
        assemble(settings, None, None)
    engine_file.write_text(f"{node.password}\n")
    server = assemble(settings, None, None)
    await server.start()
    try:
        engine, watch = server.context.engine, server.context.key_services
        assert await watch.check()
        engine_file.unlink()
        database_file.unlink()
        assert not await watch.check()
        failing = [setting for setting, fault in watch.faults.items() if fault]
        assert failing == ["database.password_command", "engine.password_command"]
        await engine.declare_queue(QueueSpec("q"))
        await publish_at_last(engine, batch())
    finally:
        await server.stop()
