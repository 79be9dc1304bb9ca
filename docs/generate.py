"""Writes the reference pages that are made from the code itself. `make docs` runs it."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Sequence
from dataclasses import asdict
from itertools import zip_longest
from pathlib import Path
from typing import get_args

from api_reference import Docstring, api_pages
from cli_reference import command_page
from limit_reference import limits_page

from ciphermq import errors
from ciphermq.client.outbox.relay import monitoring as outbox_metrics
from ciphermq.http.metrics import Family, full_name
from ciphermq.proxy import config, ctl, model
from ciphermq.proxy import main as proxy_main
from ciphermq.proxy.control.commands import RULES
from ciphermq.proxy.control.parser import KINDS
from ciphermq.proxy.model import ProxyTimeouts
from ciphermq.proxy.stats import counts as statistics
from ciphermq.proxy.stats import metrics
from ciphermq.server.monitoring import metrics as broker_metrics
from ciphermq.server.monitoring.metrics import HTTP_METRIC_QUEUES
from ciphermq.server.settings.server import sections
from ciphermq.server.settings.values import Address
from ciphermq.service import metrics as service_metrics

DOCS = Path(__file__).resolve().parent
NOTICE = "<!-- Written by `make docs` from the code: change it there. -->\n\n"


def _prose(docstring: str | None) -> str:
    return " ".join((docstring or "").split())


def error_page() -> str:
    """Every error with its base classes, its code and its meaning."""
    rows = []

    def walk(cls: type[errors.CipherMQError]) -> None:
        bases = ", ".join(f"`{base.__name__}`" for base in cls.__bases__)
        rows.append(f"| `{cls.__name__}` | {bases} | `{cls.code}` | {_prose(cls.__doc__)} |")
        for sub in cls.__subclasses__():
            if sub.__module__ == errors.__name__:
                walk(sub)

    walk(errors.CipherMQError)
    table = "\n".join(rows)
    return (
        f"# Errors\n\n{NOTICE}"
        "The package raises these errors. Each message says what went wrong and what to do.\n"
        "Codes are stable. `--json` prints them, the protocol uses them for refusals, and dead\n"
        "letters have them as their reason.\n\n"
        f"| error | subclass of | code | meaning |\n| --- | --- | --- | --- |\n{table}\n"
    )


def settings_page() -> str:
    """Every key of the broker's configuration, as `ciphermq init` writes it."""
    rows = []
    for name, section in sections().items():
        purpose = _prose(section.__doc__).partition(": ")[2]
        rows.append(f"\n## `[{name}]`\n\n{purpose[:1].upper()}{purpose[1:]}\n")
        rows.append("| key | default | what is allowed |\n| --- | --- | --- |")
        for key, member in section.model_fields.items():
            default = member.default
            default = json.dumps(
                str(default) if isinstance(default, Address) else default, default=str
            )
            rows.append(f"| `{key}` | `{default}` | {member.description} |")
    return (
        f"# The broker's settings\n\n{NOTICE}"
        "The broker reads `config.toml` in the directory that `ciphermq init` made. Relative\n"
        "paths start there. An environment variable `CIPHERMQ_SECTION__KEY` overrides the\n"
        "file, for example `CIPHERMQ_SERVER__ADDRESS=0.0.0.0:7443`. An unknown key is an error.\n"
        "[Fixed limits](limits.md) lists the other limits.\n" + "\n".join(rows) + "\n"
    )


_CONTROL = """\
`ciphermq-proxy-ctl CONTROL_SOCKET WORD...` sends one command to the proxy and prints the answer.
Any program that writes a line to the socket can do the same. Keywords, shown in capitals, are
case-insensitive, words in brackets are optional, `A|B` is one of the two, and `...` is one or more.
Optional parts come last, in any order, each at most once. A successful command without a result
prints nothing.

You can safely run a set-up script twice: adding an entry that already exists with the same values
does nothing. If the values differ, `BACKEND ADD` fails, while `BACKEND REPLACE` and `FARM ADD`
replace the entry.

"""


def control_page() -> str:
    """Every command of the proxy's control language, as its grammar has it."""
    statuses = re.findall(r"(\d) ([^,.]+)", (ctl.__doc__ or "").partition("Exit statuses:")[2])
    page = [
        f"# The proxy's control commands\n\n{NOTICE}{_CONTROL}",
        "| exit status of `ciphermq-proxy-ctl` | |\n| --- | --- |\n",
        *(f"| {number} | {meaning} |\n" for number, meaning in statuses[:4]),
        "\n`amqpprox_ctl` is the same program, without `--json` and status 3.\n\n",
        "| argument | is |\n| --- | --- |\n",
        *(f"| `{name}` | {text} |\n" for name, (_, text) in sorted(KINDS.items())),
        "| any other | a name of 1 to 255 bytes |\n",
    ]
    verb = ""
    ordered = sorted(RULES, key=lambda one: one.usage.verb)
    for rule, following in zip_longest(ordered, ordered[1:]):
        if rule.usage.verb != verb:
            verb = rule.usage.verb
            page.append(f"\n## {verb}\n\n")
        # Of several that are done by one function, the last has what is to be said of all.
        alike = following is not None and rule.do is not None and rule.do is following.do
        about = "" if alike else _prose(rule.about)
        page.append(f"- `{rule.usage.text}`\n  {f'{rule.help}. {about}'.strip()}\n")
    return "".join(page)


_TABLES = {
    "": model.Configuration,
    "backends.NAME": model.Backend,
    "farms.NAME": model.Farm,
    "listeners": model.Listener,
    "ingress": model.TlsSettings,
    "ingress.certificates": model.Certificate,
    "limits.KIND": model.Limit,
    "auth": model.AuthService,
    "external.CERTIFICATE": model.ExternalUser,
    "statsd": model.Destination,
    "sealing": model.SealingSettings,
    "sealing.publish": model.PublishRule,
    "sealing.consume": model.ConsumeRule,
}
_TYPES = {
    "str": "text",
    "int": "number",
    "float": "number",
    "bool": "`true` or `false`",
    "Port": "1 to 65535",
    "Verbosity": "0 to 5",
    "Target": '`{ farm = "NAME" }` or `{ backend = "NAME" }`',
}


_BELOW = "a table, below"


def _type(annotation: str) -> str:
    """A type as a reader of TOML knows it."""
    annotation = annotation.removesuffix(" | None")
    if annotation == "Destination | tuple[Destination, ...]":
        return "a table, or several, below"
    if annotation.startswith("Annotated"):
        return _type(annotation.removeprefix("Annotated[").partition(",")[0])
    if annotation.startswith("Mapping"):
        member = _type(annotation.partition(", ")[2].removesuffix("]"))
        return "tables, below" if member == _BELOW else f"table of {member}"
    if annotation.startswith("tuple"):
        member = _type(annotation.removeprefix("tuple[").partition(",")[0])
        return "tables, below" if member == _BELOW else f"list of {member}"
    if annotation.startswith("Literal"):
        return ", ".join(f"`{one}`" for one in ast.literal_eval(annotation[7:]))
    if annotation == "VerifyMode":
        return ", ".join(f'`"{one}"`' for one in get_args(model.VerifyMode))
    return _TYPES.get(annotation, _BELOW)


_FILE = """
## Configuration file

The file is TOML. Its path is the control socket's path plus `.toml`, unless you pass `--config`.
`CONFIG SAVE` writes the file, `CONFIG DIFF` compares it with the running configuration, and
`CONFIG RELOAD` loads it. Each key corresponds to [a command](proxy-control.md); a missing key
has its default. The proxy refuses the whole file if it has an unknown key or is writable by other
users.

"""


def _proxy_file() -> str:
    """Every key of the proxy's file, from the types it is made of."""
    example = (config.__doc__ or "").split("::\n\n")[1].partition("\n\nMissing keys")[0]
    example = "\n".join(line.removeprefix("    ") for line in example.splitlines())
    page = [f"{_FILE}```toml\n{example}\n```\n"]
    for heading, struct in _TABLES.items():
        page.append(f"\n### {f'`[{heading}]`' if heading else 'Top level'}\n\n")
        doc = Docstring.parse(struct.__doc__)
        meanings = doc.items.get("Attributes", {})
        page.append(f"{' '.join(doc.paragraphs)}\n\n| key | value |\n| --- | --- |\n")
        # The file has such a table's name in its heading, and stores no resolved address.
        not_keys = {"name", "address"} if heading.endswith(".NAME") else set()
        for name, annotation in struct.__annotations__.items():
            if name not in not_keys:
                meaning = f". {meanings[name]}" if name in meanings else ""
                page.append(f"| `{name}` | {_type(annotation)}{meaning} |\n")
    page.append(
        f"\nKinds of limits are {', '.join(f'`{kind}`' for kind in get_args(model.LimitKind))}.\n"
        "`egress` has the same keys as `ingress` except `certificates`, and `metrics` the same as\n"
        "`statsd`. `vhosts` has `true` for a paused virtual host. `timeouts`, in seconds: "
        + ", ".join(f"`{name}` ({each:g})" for name, each in asdict(ProxyTimeouts()).items())
        + ".\n"
    )
    return "".join(page)


def _proxy_command() -> str:
    """Every flag of ``ciphermq-proxy``, from its parser."""
    page = [f"{_PROXY_COMMAND}| flag | |\n| --- | --- |\n"]
    for action in proxy_main.parser()._actions:  # noqa: SLF001  (there is no other way)
        spelt = ", ".join(f"`{name}`" for name in action.option_strings)
        value = f" `{action.metavar}`" if action.metavar else ""
        # The number of cores is this machine's.
        text = (action.help or "") % {"default": action.default}
        page.append(f"| {spelt}{value} | {text} |\n")
    return "".join(page) + _PROXY_SIGNALS


_PROXY_COMMAND = """
## Command line

`ciphermq-proxy` serves until it is told to stop, and prints one line when it is ready. Flags that
amqpprox also has can be spelt as in amqpprox. When started as `amqpprox`, the proxy has that
program's defaults (its control socket in the system's directory for temporary files,
`--logDirectory logs`, `-v 0`), prints the same start and stop lines, and exits with the same
status. With `--take-over` the proxy uses the running proxy's configuration, and ignores flags that
would set part of it, such as `--metrics` and `--listen-port`.

"""

_PROXY_SIGNALS = """
### Signals and exit status

| signal | |
| --- | --- |
| `SIGTERM`, `SIGINT` | stop: accept no connection, send clients Close 320, wait for them as \
long as `timeouts.drain`; a second signal, more than 0.1 s later, ends the proxy at once |
| `SIGHUP` | `CONFIG RELOAD`; stop, if it comes because the proxy's terminal is closed |
| `SIGUSR2` | start a new process with the same command line and `--take-over`, which \
replaces this one |

The exit status is 0 after a stop, and 1 when the proxy can't start; standard error has the reason.
"""


def _proxy_metrics() -> str:
    """Every metric and statistic, from the tables that the proxy uses."""
    members = [f"| `{member}` | {_MEMBERS[member]} |" for member in statistics.MEMBERS]
    return (
        _METRICS
        + _metric_table(metrics.PREFIX, metrics.FAMILIES)
        + _STATISTICS
        + "\n".join(members)
        + _FILTERS
    )


def _metric_table(prefix: str, families: Sequence[Family]) -> str:
    rows = [
        f"| `{full_name(prefix, family)}` | {family.kind} "
        f"| {', '.join(f'`{label}`' for label in family.labels)} | {family.help} |"
        for family in families
    ]
    return "\n".join(["| metric | kind | labels | |", "| --- | --- | --- | --- |", *rows])


_METRICS = """
## Metrics

All values are sums over all workers.

### Prometheus

`--metrics [HOST:]PORT`, `METRICS START port` or `[metrics]` in the file make the proxy serve
`/metrics`, [health checks and a page for operators](../operations/monitoring.md).
The metrics have no password;
the proxy serves them on loopback unless you give another host. The `vhost` label is empty for
clients that have not named a mapped virtual host. Totals begin at 0 when the proxy starts. If a
worker dies, the totals still include the values that it last reported.

"""

_STATISTICS = """

### Statistics as in amqpprox

[`STAT LISTEN` and `STAT SEND`](proxy-control.md#stat) report the same values. `STAT SEND` puts one
metric in each datagram. The first two values below are current counts, and the others cover the
last second.

| member | |
| --- | --- |
"""

_MEMBERS = {
    "pausedConnectionCount": "sessions that are held back now",
    "activeConnectionCount": "sessions now, of any state",
    "authDeniedConnectionCount": "refused by the authentication service, or no user is mapped",
    "limitedConnectionCount": "refused over a limit",
    "removedConnectionGraceful": "closed cleanly by the client, the broker or the proxy",
    "removedConnectionBrokerSnapped": "ended by the loss of the broker",
    "removedConnectionClientSnapped": "ended by the loss of the client",
    "packetsReceived": "reads from clients that returned data",
    "packetsSent": "reads from brokers that returned data",
    "framesReceived": "AMQP frames from clients",
    "framesSent": "AMQP frames from brokers",
    "bytesReceived": "bytes from clients",
    "bytesSent": "bytes from brokers",
}

_FILTERS = """

A session counts once, when it ends: as graceful, snapped (connection lost), denied or limited. A
session that failed before it was open (invalid data, a timeout, no broker) counts in none of these;
the Prometheus metrics count it as `failed`.

The filter is `all` (the default), `all-except-per-source`, `overall`, `process` (all processes
together: CPU as per cent of one core, and `mem_rss_kb`), `bufferpool`, `vhost=NAME`, `backend=NAME`
(or its address and port, `10.0.0.1_5672`) or `source=CLIENT`.

In statsd the first four members are gauges and the others counters:
`amqpprox.bytesSent,rmqEndpointType=overall:42|c`. Virtual hosts have the tags
`rmqEndpointType=vhost,rmqVhostName=NAME`, and backends
`rmqEndpointType=backends,rmqEndpointHostname=…`. After `STAT ENABLE per-source`, client machines
have `rmqEndpointType=sources,…`. `sendLatency` and `receiveLatency` (distributions) are the average
time in milliseconds between the proxy reading data and the destination accepting it. Characters
that would end a tag are replaced by `_`. If the statsd host is gone, datagrams are lost and
counted, and the proxy is not affected.
"""


_HANDSHAKE = """
## AMQP handshake

The proxy speaks AMQP 0.9.1 itself until a connection is open: to the client as a broker, and to the
broker as a client. After OpenOk it forwards bytes and only counts frames.
The broker gets the client's own StartOk, with the proxy's properties added. The proxy lowers the
values of the client's TuneOk to the broker's limits.

A client may send the header, StartOk, TuneOk, Open and the first methods of its channels in any
number of writes, even in one. The proxy buffers whatever follows Open until the broker is ready.
The proxy accepts heartbeats at every step of the handshake. While a client waits for a broker, the
proxy itself sends heartbeats to that client.

The proxy chooses a broker after Open, which names the virtual host. The proxy sends no login
before the broker's Start, because the peer might not be a broker. The proxy never forwards a
certificate login (EXTERNAL), since the broker would see the proxy's certificate instead of the
client's. Such a client gets 403 unless [`AUTH EXTERNAL`](proxy-control.md#auth) maps its
certificate to a broker user.

What happens when a broker fails before OpenOk:

| the broker | the proxy |
| --- | --- |
| can't be reached, is too slow, ends the connection, or sends Close 320, 541, or 530 because \
the node is full | tries the next broker of the farm |
| sends another Close (403, 530, …) | forwards it to the client, unchanged |
| ends the connection after StartOk, and the client has no `authentication_failure_close` | \
ends the client's connection: that is how such a broker refuses a login |

### Reply codes

| code | the client gets it when |
| --- | --- |
| 200 | an operator disconnects the session |
| 320 | a step took too long; no broker can be reached; the broker was lost; the proxy stops |
| 403 | the client uses EXTERNAL, and its certificate has no user; or the login was denied |
| 501 | the client sends no valid frame, or one of more than 131,072 bytes |
| 502 | the fields of a method are longer than the method, or a name is not UTF-8 |
| 503 | the client sends a method that the proxy doesn't expect |
| 504 | the client uses a channel before the connection is open |
| 505 | the client sends content instead of a method |
| 506 | a limit on connections is reached |
| 530 | the virtual host is not mapped |
| 541 | the broker sent an invalid frame, or the proxy failed |

The proxy sends Close only between two frames. If it loses the broker within a frame, it ends the
client's connection without a Close, because the client would read the Close as the rest of that
frame. If a client doesn't begin with the AMQP 0.9.1 header, the proxy replies with that header and
disconnects.
"""


def proxy_page() -> str:
    """All that `proxy-control.md` doesn't have of the proxy."""
    parts = (_proxy_command(), _proxy_file(), _HANDSHAKE, _proxy_metrics())
    return f"# Proxy reference\n\n{NOTICE.rstrip()}\n" + "".join(parts)


def metrics_page() -> str:
    """Every metric of the broker, a service and an Outbox, from the tables that they use."""
    of_broker = [*broker_metrics.FAMILIES, *broker_metrics.QUEUE_FAMILIES]
    parts = (
        _BROKER_METRICS + _metric_table(broker_metrics.PREFIX, of_broker),
        _SERVICE_METRICS + _metric_table(service_metrics.PREFIX, service_metrics.FAMILIES),
        _SERVICE_METRICS_NOTES,
        _OUTBOX_METRICS + _metric_table(outbox_metrics.PREFIX, outbox_metrics.FAMILIES),
        _OUTBOX_METRICS_NOTES,
    )
    return f"# Metrics\n\n{NOTICE}" + "\n\n".join(parts) + "\n"


_BROKER_METRICS = f"""\
[The broker](#the-broker), [a service](#a-service) and [an Outbox](#an-outbox) have metrics for
[Prometheus](../operations/monitoring.md). The proxy's metrics are in
[its own reference](proxy-reference.md#metrics).

## The broker

The broker serves these metrics at `/metrics`.
Totals begin at 0 when the broker starts. Metrics with the label `queue` exist for the first
{HTTP_METRIC_QUEUES:,} queues, and are omitted with `http.names = false`. Metrics without that label
cover all queues.

"""

_SERVICE_METRICS = """\
## A service

A worker with [`--http`](../services/workers.md#health-and-metrics) serves these metrics at
`/metrics`, together with those of its Outbox.

"""

_SERVICE_METRICS_NOTES = """\
- In `rejected_messages_total`, a handler's own rejections have the reason `handler`.
- `silent_receiver` is 1 while that receiver has returned no receipt or notice at all, and a
  message to it is overdue. Only the replica that sends reports this metric.
- In `handler_seconds`, a shared transaction's time is divided equally among its calls."""

_OUTBOX_METRICS = """\
## An Outbox

A service or a relay with `--http` serves these metrics at `/metrics`.
[The alerts](../runbooks/alerts.md) expect a separate relay in the scrape job `ciphermq-relay`.

"""

_OUTBOX_METRICS_NOTES = """\
`relay_ready`, `relay_active` and the two totals are per relay. The other metrics are the same for
every relay of an Outbox, so don't add them up. They are missing while the database is unavailable.

- `oldest_age_seconds` doesn't count a message's delay. If a service has paused the message, the
  age counts from the end of the pause.
- `rejected_messages` can be 5 minutes old.
- The runbook explains [a stall](../runbooks/outbox.md#a-stall),
  [failed messages](../runbooks/outbox.md#failed-messages),
  [rejected messages](../runbooks/outbox.md#rejected-messages) and
  [a revoked reader](../runbooks/outbox.md#a-revoked-reader). Messages are *held* while
  [their key is stuck](../services/order.md#when-a-key-is-stuck)."""


def pages() -> dict[str, str]:
    """The text of each generated page, by its name in `docs/reference`."""
    return api_pages(NOTICE) | {
        "cli.md": command_page(NOTICE),
        "settings.md": settings_page(),
        "limits.md": limits_page(NOTICE),
        "errors.md": error_page(),
        "proxy-control.md": control_page(),
        "proxy-reference.md": proxy_page(),
        "metrics.md": metrics_page(),
    }


def main() -> None:
    """Write every page whose text has changed."""
    for name, text in pages().items():
        path = DOCS / "reference" / name
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")
            print(f"wrote {path}")


if __name__ == "__main__":
    main()
