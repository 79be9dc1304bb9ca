"""The Helm chart. No pod is run, but its containers' commands are, with directories as volumes."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ciphermq
from ciphermq.server.settings import load_server_settings
from support.machine.mounts import secret_of
from support.queues.deployment import make_deployment
from support.rabbit.rabbitmq import blue
from system.deploy.chart import CHART, Manifests, Node, empty_node, helm, render

pytestmark = pytest.mark.extended

__all__ = ["blue"]

EVERYTHING = {
    "examples": {name: {"enabled": True} for name in ("client", "rotatingClient", "sealingProxy")},
    "metrics": {"serviceMonitor": True},
    "storage": {"className": "fast"},
    "env": [{"name": "CIPHERMQ_STORAGE__RESERVE_MB", "value": "0"}],
    "config": {
        "limits": {"max_queues": 2_000_000},
        "access": {
            "rules": [{"clients": ["shop"], "actions": ["publish"], "objects": ["queue:billing"]}]
        },
    },
}
SERVER_FILES = ("server.crt", "server.key", "ca.crt", "crl.pem", "at-rest.key")


@pytest.fixture(scope="module")
def manifests() -> Manifests:
    return render(EVERYTHING)


@pytest.fixture
def node(manifests: Manifests) -> Iterator[Node]:
    with empty_node() as node:
        node.manifests = manifests
        yield node


@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["default", "everything"])
def test_the_chart_passes_lint(values: object) -> None:
    done = helm("lint", "--strict", CHART, values=values)
    assert done.returncode == 0, done.stdout


def test_a_mistyped_value_is_refused() -> None:
    assert "secretname" in helm("template", CHART, values={"secretname": "x"}).stderr


def test_a_command_replaces_the_at_rest_keys_file(tmp_path: Path) -> None:
    rendered = render({"config": {"storage": {"at_rest_key_command": "fetch 'it' | base64 -d"}}})
    assert [kind for kind, _ in rendered] == ["ConfigMap", "Service", "Service", "StatefulSet"]
    (tmp_path / "config.toml").write_text(rendered["ConfigMap", "queue"]["data"]["config.toml"])
    (tmp_path / "config.toml").chmod(0o644)
    storage = load_server_settings(tmp_path / "config.toml").storage
    assert storage.at_rest_key_command.get_secret_value() == "fetch 'it' | base64 -d"


def test_pods_are_restricted_and_services_lead_to_the_broker(manifests: Manifests) -> None:
    pods = {
        key: each["spec"]["template"]
        for key, each in manifests.items()
        if key[0] in ("StatefulSet", "Deployment")
    }
    assert len(pods) == 4
    for pod in (each["spec"] for each in pods.values()):
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["fsGroup"] == pod["securityContext"]["runAsGroup"]
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        containers = [*pod.get("initContainers", []), *pod["containers"]]
        for container in containers:
            assert container["securityContext"]["allowPrivilegeEscalation"] is False
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        ours = containers[0]
        assert ours["securityContext"]["readOnlyRootFilesystem"]
        assert not any("subPath" in mount for mount in ours["volumeMounts"])
    broker = pods["StatefulSet", "queue"]
    ports = {
        each["name"]: each["containerPort"] for each in broker["spec"]["containers"][0]["ports"]
    }
    config = tomllib.loads(manifests["ConfigMap", "queue"]["data"]["config.toml"])
    for name, section in (("queue", "server"), ("queue-metrics", "http")):
        service = manifests["Service", name]["spec"]
        assert service["selector"] == broker["metadata"]["labels"]
        (port,) = service["ports"]
        assert config[section]["address"] == f"0.0.0.0:{ports[port['targetPort']]}"
    watched = manifests["ServiceMonitor", "queue"]["spec"]["selector"]["matchLabels"]
    assert watched == manifests["Service", "queue-metrics"]["metadata"]["labels"]


@pytest.mark.parametrize("uid", [None, 1_000_680_000])
def test_the_chart_fits_a_clusters_own_rules(uid):
    values = {
        "image": {"tag": 20270104},
        "uid": uid,
        "automountServiceAccountToken": True,
        "config": {"server": {"address": "[::]:7443"}},
    }
    broker = render(values)["StatefulSet", "queue"]["spec"]
    pod = broker["template"]["spec"]
    assert broker["podManagementPolicy"] == "Parallel"
    assert pod["automountServiceAccountToken"]
    assert {pod["securityContext"].get(key) for key in ("runAsUser", "fsGroup")} == {uid}
    assert pod["containers"][0]["image"] == "ciphermq-broker:20270104"
    assert {"name": "CIPHERMQ_SERVER__ADDRESS", "value": "[::]:7443"} in pod["containers"][0]["env"]


@pytest.mark.parametrize(
    "values",
    [
        {"config": {"storage": {"directory": "/var/lib/ciphermq/own"}}},
        {"env": [{"name": "CIPHERMQ_STORAGE__DIRECTORY", "value": "/var/lib/ciphermq/own"}]},
        {"env": [{"name": "CIPHERMQ_STORAGE", "value": '{"directory": "/var/lib/ciphermq/own"}'}]},
    ],
    ids=["config", "env", "json"],
)
def test_a_data_directory_from_the_values_stays_in_use(values: object) -> None:
    (broker,) = render(values)["StatefulSet", "queue"]["spec"]["template"]["spec"]["containers"]
    (found,) = [each["value"] for each in broker["env"] if "STORAGE" in each["name"]]
    assert "/var/lib/ciphermq/own" in found


def test_other_storage_settings_leave_the_directory_for_a_restore() -> None:
    values = {"env": [{"name": "CIPHERMQ_STORAGE", "value": "{}"}]}
    (broker,) = render(values)["StatefulSet", "queue"]["spec"]["template"]["spec"]["containers"]
    assert {"name": "CIPHERMQ_STORAGE__DIRECTORY", "value": "/var/lib/ciphermq/data"} in broker[
        "env"
    ]


@pytest.mark.needs("proxy")
async def test_the_sidecar_seals_for_the_key_that_the_broker_has(node: Node, blue: Any) -> None:
    import aiormq

    deployment = make_deployment(node.top, ["shop", "billing"], port=node.ports[7443])
    server = {name: (deployment.server_dir / name).read_bytes() for name in SERVER_FILES}
    node.add_secret("ciphermq-server", server)
    node.add_secret("shop-identity", secret_of(deployment.identity("shop")))
    node.start("StatefulSet", "queue")
    async with ciphermq.connect(identity=deployment.identity("billing")) as billing:
        await billing.register_key()
    with blue.vhost() as vhost:
        node.ports[5672], node.vhost = blue.port, vhost.name
        node.start("Deployment", "queue-sealing-proxy")
        async with (
            aiormq.Connection(blue.url(vhost.name)) as direct,
            aiormq.Connection(blue.url(vhost.name, port=node.ports[5673])) as application,
        ):
            reading, publishing = await direct.channel(), await application.channel()
            await reading.queue_declare("orders", durable=True)
            await publishing.basic_publish(b"forty-two anvils", routing_key="orders")
            stored = await reading.basic_get("orders", no_ack=True)
    assert len(stored.body) > 100
    assert b"anvils" not in stored.body
    (pins,) = node.top.glob("queue-sealing-proxy/var/lib/ciphermq/shop-*/trust.json")
    assert "billing" in pins.read_text()


def test_reused_values_of_an_older_chart_keep_their_user() -> None:
    values = {"uid": None, "automountServiceAccountToken": None}
    assert "fsGroup: 7443" in helm("template", "queue", CHART, values=values).stdout
