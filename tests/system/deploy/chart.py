"""Renders the Helm chart, and runs its containers' commands with directories as volumes."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

from ciphermq.testing.processes import CommandProcess, free_port
from support.machine.mounts import project
from support.user import pages
from support.waiting import until
from system.deploy import kubectl
from system.helpers.tools import tool

CHART = pages.ROOT / "deploy/helm/ciphermq"
PROGRAMS = {"ciphermq": "ciphermq", "ciphermq-proxy": "ciphermq.proxy.main"}
IMAGE_HOME = "/var/lib/ciphermq"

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


def render(values: object, *options: str) -> Manifests:
    """The chart's objects by kind and name. A second chart turns their YAML into JSON."""
    done = helm("template", "queue", CHART, "--namespace", "shop", *options, values=values)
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


class Node:
    """Runs containers' commands. Their paths are below `top`, and their ports on loopback."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self.manifests: Manifests = {}
        self.running: dict[str, CommandProcess] = {}
        self.vhost = "/"
        self.ports = {port: free_port() for port in (5672, 5673, 7443, 7480, 7481)}
        for name in ("bin", "pods", "secrets"):
            (top / name).mkdir()
        (top / "bin/kubectl").write_text(
            f'#!/bin/sh\nNODE={top} exec "{sys.executable}" -I "{kubectl.__file__}" "$@"\n'
        )
        (top / "bin/kubectl").chmod(0o755)
        self.environment = {
            "PATH": os.pathsep.join([f"{top}/bin", str(Path(sys.executable).parent), os.defpath]),
            "HOME": str(top),
        }

    def secret(self, name: str) -> dict[str, bytes]:
        data = json.loads((self.top / "secrets" / name).read_text())["data"]
        return {key: base64.b64decode(text) for key, text in data.items()}

    def add_secret(self, name: str, files: Mapping[str, bytes]) -> None:
        data = {key: base64.b64encode(content).decode() for key, content in files.items()}
        (self.top / "secrets" / name).write_text(json.dumps({"data": data}))

    def start(self, kind: str, name: str) -> None:
        """Replace a workload's pod, and wait until the probes of its first container succeed.

        A container that only waits in a shell gets its volumes, for `kubectl exec`, but no process.
        """
        self.stop(name)
        pod = self.manifests[kind, name]["spec"]["template"]["spec"]
        container = [*pod.get("initContainers", []), *pod["containers"]][0]
        root = self.top / name
        if container["name"] == "keys" and Path(f"{root}{IMAGE_HOME}/state").is_dir():
            container = pod["containers"][0]
        self._mount(root, pod, container)
        variables = {"CIPHERMQ_HOME": IMAGE_HOME, "CIPHERMQ_HTTP__ADDRESS": "0.0.0.0:7480"}
        variables |= {each["name"]: each["value"] for each in container.get("env", ())}
        variables["TMPDIR"] = "/tmp"
        environment = self.environment | {
            key: self._local(root, value) for key, value in variables.items()
        }
        description = {
            "name": container["name"],
            "root": str(root),
            "directory": self._local(root, container.get("workingDir", IMAGE_HOME)),
            "environment": environment,
            "port": self.ports[7443],
        }
        (self.top / "pods" / f"{name}-0").write_text(json.dumps(description))
        program, *words = (self._local(root, word) for word in container["command"])
        if program != "sh":
            self.running[name] = CommandProcess(
                name, words, log=root / "log", environment=environment, module=PROGRAMS[program]
            )
        ports = {each["name"]: each["containerPort"] for each in container.get("ports", ())}
        for probe in (value["httpGet"] for key, value in container.items() if "Probe" in key):
            self.wait_for_answer(ports[probe["port"]], probe["path"])

    def stop(self, name: str) -> None:
        (self.top / "pods" / f"{name}-0").unlink(missing_ok=True)
        if process := self.running.pop(name, None):
            process.stop()

    def wait_for_answer(self, port: int, path: str, text: str = "") -> None:
        """Wait until a pod's port answers with success, and with `text`."""

        def has_answered() -> bool:
            for process in self.running.values():
                assert process.running, process.output
            with suppress(httpx.HTTPError):
                url = f"http://127.0.0.1:{self.ports[port]}{path}"
                return text in httpx.get(url, trust_env=False).raise_for_status().text
            return False

        until(has_answered, f"{path} has {text!r}")

    def _mount(self, root: Path, pod: Any, container: Any) -> None:
        volumes = {each["name"]: each for each in pod["volumes"]}
        for mount in container["volumeMounts"]:
            path, volume = Path(f"{root}{mount['mountPath']}"), volumes.get(mount["name"], {})
            if volume:  # only a volume claim outlives its pod
                shutil.rmtree(path, ignore_errors=True)
            if secret := volume.get("secret"):
                project(path, self.secret(secret["secretName"]), secret["defaultMode"])
            elif config := volume.get("configMap"):
                data = self.manifests["ConfigMap", config["name"]]["data"]
                files = {key: self._local(root, text).encode() for key, text in data.items()}
                project(path, files, 0o644)
            else:
                path.mkdir(parents=True, exist_ok=True)
                path.chmod(0o2777)

    def _local(self, root: Path, text: str) -> str:
        text = text.replace("0.0.0.0", "127.0.0.1").replace("queue.shop.svc", "localhost")
        text = text.replace('host = "rabbitmq"', 'host = "127.0.0.1"')
        text = text.replace('vhost = "/"', f'vhost = "{self.vhost}"')
        text = re.sub(r"\b(567[23]|7443|748[01])\b", lambda m: str(self.ports[int(m[0])]), text)
        return kubectl.below(root, text)


@contextmanager
def empty_node() -> Iterator[Node]:
    """Yield a node without manifests or Secrets, and stop its processes afterwards."""
    # A short path, for the proxy's control socket.
    with tempfile.TemporaryDirectory() as top:
        node = Node(Path(top))
        try:
            yield node
        finally:
            for process in node.running.values():
                process.kill()
