"""The alert rules and the dashboard in `deploy/`, tried with a real Prometheus."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import httpx
import pytest

from ciphermq import sync
from ciphermq.client.outbox.relay import monitoring as relay
from ciphermq.http.metrics import full_name, render
from ciphermq.server.monitoring import metrics as broker
from ciphermq.server.settings.values import Address
from ciphermq.service import metrics as service
from ciphermq.testing.processes import free_port
from support.queues.background import background_broker
from support.queues.deployment import make_deployment
from support.user.prometheus import program, prometheus
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

DEPLOY = Path(__file__).parents[3] / "deploy"
RULES = DEPLOY / "prometheus-alerts.yaml"


def dashboard() -> list[str]:
    """The queries of all panels, as Grafana sends them when everything is selected."""
    panels = json.loads((DEPLOY / "grafana-dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return [query.replace("$instance", ".*").replace("$__rate_interval", "1m") for query in queries]


@pytest.mark.needs("proxy")
def test_every_metric_exists() -> None:
    from ciphermq.proxy.stats import metrics as proxy

    families = [
        *((broker.PREFIX, family) for family in (*broker.FAMILIES, *broker.QUEUE_FAMILIES)),
        *((proxy.PREFIX, family) for family in proxy.FAMILIES),
        *((relay.PREFIX, family) for family in relay.FAMILIES),
        *((service.PREFIX, family) for family in service.FAMILIES),
    ]
    names = {full_name(*family) for family in families}
    names |= {f"{full_name(*each)}_bucket" for each in families if each[1].kind == "histogram"}
    text = RULES.read_text().partition("groups:")[2] + "\n".join(dashboard())
    used = set(re.findall(r"\bciphermq_\w+", text))
    assert len(used) > 30
    assert used <= names


def lint(page: bytes) -> set[str]:
    """The metrics that ``promtool check metrics`` complains of."""
    words = [program("promtool"), "check", "metrics"]
    made = subprocess.run(words, input=page, capture_output=True, check=False)
    found = {line.split()[0] for line in (made.stdout + made.stderr).decode().splitlines()}
    assert bool(made.returncode) is bool(found)
    return found


@pytest.mark.needs("proxy")
def test_the_proxys_metrics_have_conventional_names() -> None:
    from ciphermq.proxy.stats import metrics as proxy

    values = {each.name: [(("x",) * len(each.labels), 1)] for each in proxy.FAMILIES}
    assert lint(render(proxy.PREFIX, proxy.FAMILIES, values)) == set()


def test_the_alert_rules_pass_their_promtool_tests() -> None:
    words = [program("promtool"), "test", "rules", str(Path(__file__).with_name("alerts.yaml"))]
    made = subprocess.run(words, capture_output=True, text=True, check=False)
    assert made.returncode == 0, made.stdout + made.stderr


CLUSTERS = {
    # Of a cluster's 100 and 20 batches in RabbitMQ, a1 has counted 100 and a2 a moment earlier 90.
    "a1": (100 + 5, 100, "a"),
    "a2": (90 + 2, 90, "a"),
    "b1": (20, 20, "b"),
    "b2": (20, 20, "b"),
}
BROKERS = {"x": (1000, 0, ""), "y": (3000, 0, "")}


@pytest.mark.parametrize(
    ("servers", "total"), [(CLUSTERS, 127), (BROKERS, 4000), (CLUSTERS | BROKERS, 4127)]
)
def test_the_dashboard_counts_each_message_once(
    tmp_path: Path, servers: dict[str, tuple[int, int, str]], total: int
) -> None:
    parts = {"messages_ready": "rabbitmq_ready_batches", "dead_letters": "rabbitmq_dead_batches"}
    series = {}
    for name, (seen, shared, cluster) in servers.items():
        for whole, part in parts.items():
            series[f'ciphermq_{whole}{{instance="{name}"}}'] = seen
            if cluster:
                series[f'ciphermq_{part}{{instance="{name}", cluster_id="{cluster}"}}'] = shared
    queries = [query for query in dashboard() if any(f"ciphermq_{x}{{" in query for x in parts)]
    assert len(queries) == 3
    test = {
        "interval": "1m",
        "input_series": [{"series": key, "values": str(value)} for key, value in series.items()],
        "promql_expr_test": [
            {"expr": query, "eval_time": "0m", "exp_samples": [{"labels": "{}", "value": total}]}
            for query in queries
        ],
    }
    (tmp_path / "test.yaml").write_text(json.dumps({"tests": [test]}))
    words = [program("promtool"), "test", "rules", str(tmp_path / "test.yaml")]
    made = subprocess.run(words, capture_output=True, text=True, check=False)
    assert made.returncode == 0, made.stdout + made.stderr


def test_prometheus_reads_a_broker_and_answers_every_query(tmp_path: Path) -> None:
    program("prometheus")
    deployment = make_deployment(tmp_path / "deployment", ["alice", "bob"])
    port = free_port()
    with background_broker(deployment, http={"address": Address("127.0.0.1", port)}) as running:
        with sync.connect(running.url, identity=deployment.load("bob")) as bob:
            bob.register_key()
            bob.sender("bob").send_many([b"x"] * 7)
        page = httpx.get(f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT).content
        assert not lint(page)
        targets = {"ciphermq": f"127.0.0.1:{port}"}
        with prometheus(tmp_path, targets, RULES) as server:
            server.until(
                'ciphermq_queue_messages_ready{queue="bob"} == 7 and ciphermq_queue_consumers == 0'
            )
            for query in dashboard():
                server.result(query)
            assert server.value('ciphermq_client_certificate_remaining_seconds{client="bob"}') > 0
            assert server.value("sum(ciphermq_messages_published_total)") == 7
            groups = server.client.get("rules").json()["data"]["groups"]
            rules = [rule for group in groups for rule in group["rules"]]
            assert len(rules) == RULES.read_text().count("- alert:")
            assert {rule["lastError"] for rule in rules if "lastError" in rule} <= {""}
