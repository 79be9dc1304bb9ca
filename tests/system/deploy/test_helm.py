"""The Helm chart. No pod is run, but its containers' commands are, with directories as volumes."""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
import time
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

import ciphermq
from ciphermq.cli.main import run
from ciphermq.server.settings import load_server_settings
from ciphermq.testing.processes import CommandProcess, free_port
from support.machine.mounts import project, secret_of
from support.queues.deployment import Deployment, make_deployment
from support.rabbit.rabbitmq import blue
from support.user import pages
from system.helpers.tools import tool

pytestmark = pytest.mark.extended

__all__ = ["blue"]

CHART = Path(__file__).resolve().parents[3] / "deploy/helm/ciphermq"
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
PROGRAMS = {"ciphermq": "ciphermq", "ciphermq-proxy": "ciphermq.proxy.main"}

Manifests = Mapping[tuple[str, str], Any]


def helm(*words: object, values: object = None) -> subprocess.CompletedProcess[str]:
    """Run Helm, without the user's own settings and clusters."""
    with tempfile.TemporaryDirectory() as home:
        return subprocess.run(
            [tool("helm"), *map(str, words), "--values", "-"],
            input=json.dumps(values or {}),
            env={"HOME": home},
            capture_output=True,
            text=True,
            check=False,
        )


def render(values: object) -> Manifests:
    """The chart's objects by kind and name. A second chart turns their YAML into JSON."""
    done = helm("template", "queue", CHART, "--namespace", "shop", values=values)
    assert done.returncode == 0, done.stderr
    with tempfile.TemporaryDirectory() as name:
        Path(name, "Chart.yaml").write_text("{apiVersion: v2, name: json, version: 1.0.0}")
        Path(name, "templates").mkdir()
        Path(name, "templates/all.yaml").write_text(
            "{{ range .Values.texts }}\n---\n{{ fromYaml . | toJson }}\n{{ end }}"
        )
        done = helm("template", name, values={"texts": done.stdout.split("---\n")[1:]})
    objects = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


@pytest.fixture(scope="module")
def manifests() -> Manifests:
    return render(EVERYTHING)


class Node:
    """Runs containers' commands. Their paths are below `top`, and their ports on loopback."""

    def __init__(self, top: Path, manifests: Manifests, stack: ExitStack) -> None:
        self._top, self._manifests, self._stack = top, manifests, stack
        self.vhost = "/"
        self.ports = {port: free_port() for port in (5672, 5673, 7443, 7480, 7481)}
        self.deployment: Deployment = make_deployment(
            top, ["shop", "billing"], port=self.ports[7443]
        )
        server = self.deployment.server_dir
        self._secrets = {
            "ciphermq-server": {name: (server / name).read_bytes() for name in SERVER_FILES},
            "shop-identity": secret_of(self.deployment.identity("shop")),
            "billing-identity": secret_of(self.deployment.identity("billing")),
        }

    def start(self, kind: str, name: str) -> CommandProcess:
        """Start a workload's first container, and wait until its probes succeed."""
        pod = self._manifests[kind, name]["spec"]["template"]["spec"]
        containers = [*pod.get("initContainers", []), *pod["containers"]]
        container = next(each for each in containers if each["command"][0] in PROGRAMS)
        root = self._top / container["name"]

        def local(text: str) -> str:
            text = text.replace("0.0.0.0", "127.0.0.1").replace("queue.shop.svc", "localhost")
            text = text.replace('host = "rabbitmq"', 'host = "127.0.0.1"')
            text = text.replace('vhost = "/"', f'vhost = "{self.vhost}"')
            text = re.sub(r"\b(567[23]|7443|748[01])\b", lambda m: str(self.ports[int(m[0])]), text)
            return re.sub(r"/(etc|var/lib|run)/ciphermq", lambda m: f"{root}{m[0]}", text)

        volumes = {each["name"]: each for each in pod["volumes"]}
        for mount in container["volumeMounts"]:
            path, volume = Path(f"{root}{mount['mountPath']}"), volumes.get(mount["name"], {})
            if secret := volume.get("secret"):
                project(path, self._secrets[secret["secretName"]], secret["defaultMode"])
            elif config := volume.get("configMap"):
                data = self._manifests["ConfigMap", config["name"]]["data"]
                project(path, {key: local(text).encode() for key, text in data.items()}, 0o644)
            else:
                path.mkdir(parents=True, exist_ok=True)
                path.chmod(0o2777)
        program, *words = map(local, container["command"])
        process = CommandProcess(
            name,
            words,
            log=root / "log",
            environment={each["name"]: local(each["value"]) for each in container["env"]}
            | {"CIPHERMQ_HTTP__ADDRESS": local("0.0.0.0:7480")},
            module=PROGRAMS[program],
        )
        self._stack.callback(process.stop)
        ports = {each["name"]: each["containerPort"] for each in container.get("ports", ())}
        for probe in (value["httpGet"] for key, value in container.items() if "Probe" in key):
            self.get(process, ports[probe["port"]], probe["path"])
        return process

    def get(self, process: CommandProcess, port: int, path: str) -> str:
        deadline = time.monotonic() + 120
        while process.running and time.monotonic() < deadline:
            with suppress(httpx.HTTPError):
                url = f"http://127.0.0.1:{self.ports[port]}{path}"
                return httpx.get(url, trust_env=False).raise_for_status().text
            time.sleep(0.1)
        pytest.fail(process.output)


@pytest.fixture
def node(manifests: Manifests) -> Iterator[Node]:
    # A short path, for the proxy's control socket.
    with tempfile.TemporaryDirectory() as top, ExitStack() as stack:
        yield Node(Path(top), manifests, stack)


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
        ours = [*pod.get("initContainers", []), *pod["containers"]][0]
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


def copy_rotating_keys(node):
    """Follow the guide, with a directory in place of the pod's volume."""
    top, home = node._top, ["--home", str(node.deployment.home)]
    assert run(["keys", "schedule", "--all", *home]) == 0
    mount = [f"{top}/billing/identity", "--state", f"{top}/billing/state"]
    assert run(["identity", "mount", "billing", *mount, *home]) == 0
    node._secrets["billing-identity"] = {
        each.name: each.read_bytes() for each in Path(mount[0]).iterdir()
    }
    (volume := top / "client/var/lib/ciphermq").mkdir(parents=True)
    guide = pages.section("operations/containers", "A client with rotating keys")
    pack, unpack = re.search(r"\$ (tar .*) \| kubectl .* -- (.*)", guide).groups()
    subprocess.run(f"{pack} | (cd {volume} && {unpack})", shell=True, cwd=top, check=True)


@pytest.mark.parametrize("rotates", [False, True])
async def test_the_broker_and_the_client_run_from_their_manifests(node: Node, rotates) -> None:
    workload = ("Deployment", "queue-client")
    if rotates:
        workload = ("StatefulSet", "queue-rotating-client")
        copy_rotating_keys(node)
    broker = node.start("StatefulSet", "queue")
    client = node.start(*workload)
    while "ciphermq_consumers 1" not in node.get(client, 7480, "/metrics"):
        time.sleep(0.1)
    async with ciphermq.connect(identity=node.deployment.identity("shop")) as shop:
        await shop.sender("billing").send("from a mount")
    client.wait_for("from a mount")
    assert "ERROR" not in broker.output + client.output


@pytest.mark.needs("proxy")
async def test_the_sidecar_seals_for_the_key_that_the_broker_has(node: Node, blue: Any) -> None:
    import aiormq

    node.start("StatefulSet", "queue")
    async with ciphermq.connect(identity=node.deployment.identity("billing")) as billing:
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
    (pins,) = node.deployment.home.parent.glob("proxy/var/lib/ciphermq/shop-*/trust.json")
    assert "billing" in pins.read_text()


def test_reused_values_of_an_older_chart_keep_their_user() -> None:
    values = {"uid": None, "automountServiceAccountToken": None}
    assert "fsGroup: 7443" in helm("template", "queue", CHART, values=values).stdout
