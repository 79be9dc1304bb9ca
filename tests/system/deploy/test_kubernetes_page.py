"""The recipes of the manual's page on Kubernetes, with the chart's containers as processes."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from support.machine.faketime import faketime_variables, needs_faketime
from support.user import pages
from support.waiting import until
from system.deploy.chart import Node, empty_node, render

pytestmark = pytest.mark.extended

PAGE = "operations/kubernetes"
BROKER = ("StatefulSet", "queue")
CLIENT = ("Deployment", "queue-client")
ROTATING_CLIENT = ("StatefulSet", "queue-rotating-client")
IN_THE_POD = "kubectl --namespace shop exec queue-0 --"


class CaMachine:
    """Runs the page's commands. A Helm command replaces the pods whose manifests it changes."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._directory = node.top / "ca-machine"
        self._directory.mkdir()
        (self._directory / "deploy").symlink_to(pages.ROOT / "deploy")
        (self._directory / "ca.passphrase").write_text("a long random line for this test\n")
        # The administrator sends the messages, which saves the tests another identity.
        self._values = ["examples.client.sender=admin", "examples.rotatingClient.sender=admin"]

    def follow(self, heading: str) -> None:
        for line in pages.commands(PAGE, heading):
            if line.startswith("helm "):
                self._install(line)
            elif not line.startswith("podman "):
                self.run(line)

    def run(self, line: str, *, succeeds: bool = True) -> str:
        local_host = f"--host 127.0.0.1 --port {self.node.ports[7443]}"
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", line.replace("--host queue.shop.svc", local_host)],
            cwd=self._directory,
            env=self.node.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert (done.returncode == 0) == succeeds, f"{line}\n{done.stdout}"
        return done.stdout

    def send(self, text: str) -> None:
        self.run(f"echo {text} | ciphermq send billing - --identity admin")

    def wait_for_receiver(self) -> None:
        self.node.wait_for_answer(7480, "/metrics", "ciphermq_consumers 1")

    def skip_to_day(self, day: int) -> None:
        """Stop all pods, and put the clock of every later process ahead."""
        for name in reversed(list(self.node.running)):
            self.node.stop(name)
        self.node.environment |= faketime_variables(self.node.top)
        self.node.environment["FAKETIME"] = f"+{day}d"

    def _install(self, line: str) -> None:
        assert re.match(
            r"helm (install|upgrade) queue deploy/helm/ciphermq/ --namespace shop", line
        )
        assert "install" in line or "--reuse-values" in line
        self._values += re.findall(r"--set (\S+)", line)
        before = self.node.manifests
        self.node.manifests = render({}, *(f"--set={each}" for each in self._values))
        for workload in (BROKER, CLIENT, ROTATING_CLIENT):
            if self.node.manifests.get(workload) != before.get(workload):
                self.node.start(*workload)


@pytest.fixture
def machine() -> Iterator[CaMachine]:
    with empty_node() as node:
        machine = CaMachine(node)
        machine.follow("Run the broker in Kubernetes")
        yield machine


@needs_faketime
def test_new_pods_of_a_deployment_work_after_the_first_certificates_have_expired(
    machine: CaMachine,
) -> None:
    node = machine.node
    (renew,) = pages.commands(PAGE, "Renew the certificates")
    machine.follow("Run a client in Kubernetes")
    machine.wait_for_receiver()
    keys = node.secret("billing-identity")["key.pem"], node.secret("ciphermq-server")["server.key"]

    def start_pods_on_day(day: int) -> None:
        machine.skip_to_day(day)
        # The hourly runs were skipped, so the CRL has expired. The script fails without a broker,
        # but must still give the Secrets a new CRL, and must get past a Secret that is missing.
        said = machine.run(renew.replace("queue-0", "queue-0 shop/deleted"), succeeds=False)
        assert "deleted" in said
        node.start(*BROKER)
        node.start(*CLIENT)
        machine.wait_for_receiver()

    def has_renewed_both() -> bool:
        machine.run(renew)
        files = node.secret("billing-identity")["cert.pem"]
        files += node.secret("ciphermq-server")["server.crt"]
        ends = [each.not_valid_after_utc for each in x509.load_pem_x509_certificates(files)]
        return min(ends) > datetime.now(UTC) + timedelta(days=40)

    start_pods_on_day(21)
    until(has_renewed_both)
    start_pods_on_day(36)
    machine.send("after-five-weeks")
    node.running["queue-client"].wait_for("after-five-weeks")
    assert node.secret("billing-identity")["key.pem"] == keys[0]
    assert node.secret("ciphermq-server")["server.key"] == keys[1]


@needs_faketime
def test_a_deployment_is_revived_after_the_grace_period(machine: CaMachine) -> None:
    node = machine.node
    machine.follow("Run a client in Kubernetes")
    machine.wait_for_receiver()
    # This broker's certificate has an address before a host name, and a renewal keeps that order.
    machine.skip_to_day(63)
    machine.follow("Revive a deployment that was off")
    machine.run(*pages.commands(PAGE, "Renew the certificates"), succeeds=False)
    node.start(*BROKER)
    node.start(*CLIENT)
    machine.wait_for_receiver()
    machine.send("after-nine-weeks")
    node.running["queue-client"].wait_for("after-nine-weeks")


def test_the_pushed_image_is_installed_and_an_upgrade_changes_the_pod() -> None:
    def image_after(*lines: str) -> str:
        values = re.findall(r"--set (\S+)", " ".join(lines))
        broker = render({}, *(f"--set={each}" for each in values))[BROKER]
        return broker["spec"]["template"]["spec"]["containers"][0]["image"]

    install = pages.commands(PAGE, "Run the broker in Kubernetes")
    upgrade = pages.commands(PAGE, "Upgrade the broker")
    assert f"podman push {image_after(*install)}" in install
    assert not image_after(*install).endswith(":latest")
    assert image_after(*install, *upgrade) != image_after(*install)


def test_a_stateful_set_receives_with_keys_that_are_in_no_secret(machine: CaMachine) -> None:
    node = machine.node
    machine.follow("A client with rotating keys")
    node.start(*ROTATING_CLIENT)
    machine.wait_for_receiver()
    machine.send("from-a-volume")
    node.running["queue-rotating-client"].wait_for("from-a-volume")
    assert not [name for name in node.secret("billing-identity") if name.startswith("sealing")]
    assert "ERROR" not in "".join(each.output for each in node.running.values())


def test_a_backup_is_restored_after_the_broker_has_started_on_an_empty_volume(
    machine: CaMachine,
) -> None:
    node = machine.node
    volume = node.top / "queue/var/lib/ciphermq"
    machine.follow("Run a client in Kubernetes")
    machine.wait_for_receiver()
    node.stop("queue-client")
    machine.send("before-the-backup")
    machine.follow("Back up the broker")
    # The Secret's files now differ from those in the backup.
    machine.follow("Renew the certificates")
    node.stop("queue")
    # A backup that fails must keep the previous one, which only its owner may read.
    machine.run(*pages.commands(PAGE, "Back up the broker"), succeeds=False)
    assert machine.run("stat --format %a queue.tar") == "600\n"
    shutil.rmtree(volume)
    node.start(*BROKER)
    # The next backup has the empty broker, and must not destroy the good one.
    machine.follow("Back up the broker")
    machine.run("mv queue.tar.~1~ queue.tar")

    machine.follow("Restore the broker")
    node.start(*CLIENT)
    node.running["queue-client"].wait_for("before-the-backup")
    # The volumes of earlier charts have the journal in the same place, and no key.
    assert (volume / "data/journal").is_dir()
    assert not list(volume.rglob("*.key"))


def test_queues_are_listed_from_the_cas_machine_since_the_pod_has_no_identity(
    machine: CaMachine,
) -> None:
    (options,) = re.findall(r"`(--identity .*?):7443`", pages.section(PAGE))
    machine.run(f"ciphermq queues {options}:{machine.node.ports[7443]}")
    said = machine.run(f"{IN_THE_POD} ciphermq queues", succeeds=False)
    assert "identity" in said
    assert "ciphermq init" not in said


def test_the_claim_and_the_chart_are_enlarged_to_the_same_size() -> None:
    patch, delete, upgrade = pages.commands(PAGE, "Enlarge the volume")
    (claim,) = render({}, *upgrade.split()[-2:])[BROKER]["spec"]["volumeClaimTemplates"]
    assert f"pvc {claim['metadata']['name']}-queue-0 " in patch
    assert f'"{claim["spec"]["resources"]["requests"]["storage"]}"' in patch
    assert delete.endswith("statefulset queue --cascade=orphan")
