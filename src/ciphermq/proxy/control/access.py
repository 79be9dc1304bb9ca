"""The commands LISTEN, TLS, LIMIT, AUTH and TIMEOUT: which clients may connect, and how."""

from __future__ import annotations

import asyncio
import dataclasses
import ssl
import stat
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from msgspec import to_builtins
from msgspec.structs import replace

from ciphermq._common import limits
from ciphermq.crypto.keystore import formats
from ciphermq.errors import ConfigError, ProxyError
from ciphermq.proxy import changes
from ciphermq.proxy.control.parser import ParsedCommand
from ciphermq.proxy.control.rules import CommandReply, ControlledProxy, rule
from ciphermq.proxy.model import (
    AuthService,
    Certificate,
    ExternalUser,
    LimitKind,
    Listener,
    ProxyTimeouts,
    Side,
    TlsSettings,
    VerifyMode,
)
from ciphermq.proxy.session import tls

# --- LISTEN ----------------------------------------------------------------------------------


@rule("LISTEN START|START_SECURE port [ADDRESS address] [PROXY]")
async def start_listening(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Listen on a port (START_SECURE: with TLS); PROXY expects a load balancer's PROXY header.

    Without an address the proxy listens on all IPv4 and IPv6 addresses. If the port is in use, the
    command fails and nothing changes.
    """
    listener = Listener(
        port=call["port"],
        address=call.get("address") or "",
        secure=call.keywords[1] == "START_SECURE",
        proxy_header="PROXY" in call.keywords,
    )
    if listener.secure:
        now = proxy.configuration
        await asyncio.to_thread(tls.check, replace(now, listeners=(listener,)))
    await proxy.change(changes.StartListening(listener))


@rule("LISTEN STOP [port] [ADDRESS address]")
async def stop_listening(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Stop listening on a port, or on all ports; open sessions continue."""
    await proxy.change(changes.StopListening(call.get("port"), call.get("address")))


@rule("LISTEN PRINT")
async def print_listeners(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the listeners."""
    listeners = sorted(proxy.configuration.listeners, key=lambda one: one.key)
    lines = [
        f"{'START_SECURE' if one.secure else 'START'} {one.port}"
        f"{f' ADDRESS {one.address}' if one.address else ''}"
        f"{' PROXY' if one.proxy_header else ''}\n"
        for one in listeners
    ]
    return CommandReply("".join(lines), to_builtins(listeners))


# --- TLS -------------------------------------------------------------------------------------


def _side(call: ParsedCommand) -> Side:
    return "ingress" if call.keywords[1] == "INGRESS" else "egress"


_FILES: Final[dict[str, changes.TlsFile]] = {
    "KEY_FILE": "key_file",
    "RSA_KEY_FILE": "key_file",
    "CERT_CHAIN_FILE": "chain_file",
    "TMP_DH_FILE": "dh_file",
    "CA_CERT_FILE": "ca_file",
}


PROXY_PEM: Final = 4 * limits.MIB
"""Maximum size of a PEM file. All public CA certificates together take 250 kB."""


def _read(path: str) -> tuple[Path, bytes]:
    """Return a file's absolute path and its content. The configuration stores the absolute path, so
    that it stays valid after a restart in another directory.
    """
    whole = Path(path).absolute()
    try:
        if not stat.S_ISREG(whole.stat().st_mode):  # opening a pipe would block
            raise ProxyError(f"{whole} is not a file.")
        with whole.open("rb") as file:
            content = file.read(PROXY_PEM + 1)
    except OSError as error:
        raise ProxyError(f"{whole} can't be read: {error.strerror}") from None
    if len(content) > PROXY_PEM:
        raise ProxyError(f"{whole} has more than {PROXY_PEM} bytes.")
    return whole, content


async def _pem(path: str, member: changes.TlsFile) -> str:
    """Return the absolute path of a PEM file. Raises `ProxyError` if the file doesn't hold the key
    or certificates that the setting `member` needs.
    """
    whole, content = await asyncio.to_thread(_read, path)
    try:
        if member == "key_file":
            load_pem_private_key(content, None)
        elif member != "dh_file":
            x509.load_pem_x509_certificates(content)
    except TypeError:
        raise ProxyError(f"{whole} has a passphrase, which the proxy can't ask for.") from None
    except ValueError as error:
        wanted = "private key" if member == "key_file" else "certificates"
        why = formats.explain(whole) or f": {error}"
        raise ProxyError(f"{whole} has no {wanted} in PEM{why}") from None
    return str(whole)


@rule("TLS INGRESS|EGRESS KEY_FILE|RSA_KEY_FILE|CERT_CHAIN_FILE|CA_CERT_FILE|TMP_DH_FILE file")
async def set_tls_file(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Set or reload a PEM file; ingress is from clients, egress to brokers.

    The file must exist, in PEM and without a passphrase. To read a renewed file, repeat the command
    or reload the configuration. A certificate chain must begin with the certificate that belongs to
    the key. When the chain and the key are renewed one after the other, the proxy keeps using the
    old pair until it has read both new files.
    """
    member, side = _FILES[call.keywords[2]], _side(call)
    path = await _pem(call["file"], member)
    if member in ("key_file", "chain_file"):
        before: TlsSettings = getattr(proxy.configuration, side)
        after = replace(before, **{member: path})
        # Operators renew a working key and certificate one file at a time, so the two files briefly
        # don't match, and that must be accepted. So refuse a mismatch only if there was no working
        # pair before, because a file was missing or the two didn't match. A command that merely
        # reloads a file from the same path is not checked.
        matters = bool(after.key_file and after.chain_file) and after != before
        if matters and await asyncio.to_thread(_is_mismatched, before):
            await asyncio.to_thread(tls.check_pair, after.chain_file, after.key_file)
    await proxy.change(changes.SetTlsFile(side, member, path))


def _is_mismatched(settings: TlsSettings) -> bool:
    """Return whether the certificate chain or the key is missing, or they don't match."""
    if not (settings.key_file and settings.chain_file):
        return True
    try:
        tls.check_pair(settings.chain_file, settings.key_file)
    except ConfigError:
        return True
    return False


@rule("TLS INGRESS|EGRESS VERIFY_MODE NONE|PEER|FAIL_IF_NO_PEER_CERT|CLIENT_ONCE...")
async def set_verify(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Set how the peer's certificate is verified.

    NONE checks nothing, and is the default for clients. PEER checks a certificate if there is one,
    and is the default for brokers: without CA_CERT_FILE, the system's CAs are trusted. With
    FAIL_IF_NO_PEER_CERT clients must have a certificate. CLIENT_ONCE has no effect, since there is
    no renegotiation.
    """
    words: dict[str, VerifyMode] = {
        "NONE": "none",
        "PEER": "peer",
        "FAIL_IF_NO_PEER_CERT": "fail_if_no_peer_cert",
        "CLIENT_ONCE": "client_once",
    }
    modes = tuple(words[word] for word in call.keywords[3:])
    await proxy.change(changes.SetVerify(_side(call), modes))


def _suites(ciphers: str) -> list[str]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if ciphers:
        try:
            context.set_ciphers(ciphers)
        except ssl.SSLError, ValueError:
            raise ProxyError(f"OpenSSL knows none of these ciphers: {ciphers}") from None
    return [str(suite["name"]) for suite in context.get_ciphers()]


@rule("TLS INGRESS|EGRESS CIPHERS PRINT")
async def print_ciphers(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the allowed cipher suites."""
    suites = _suites(getattr(proxy.configuration, _side(call)).ciphers)
    return CommandReply("Ciphers:\n" + "".join(f"{suite}\n" for suite in suites), suites)


@rule("TLS INGRESS|EGRESS CIPHERS SET ciphers")
async def set_ciphers(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Set the allowed cipher suites for TLS 1.2.

    The suites of TLS 1.3 are always allowed.
    """
    _suites(call["ciphers"])
    await proxy.change(changes.SetCiphers(_side(call), call["ciphers"]))


@rule("TLS INGRESS SNI ADD server_name chain_file key_file")
async def add_certificate(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Set the certificate for clients that ask for this server name.

    In `*.example.org`, the `*` matches any one label.
    """
    certificate = Certificate(
        server_name=call["server_name"].lower(),
        chain_file=await _pem(call["chain_file"], "chain_file"),
        key_file=await _pem(call["key_file"], "key_file"),
    )
    await asyncio.to_thread(tls.check_pair, certificate.chain_file, certificate.key_file)
    await proxy.change(changes.AddCertificate(certificate))


@rule("TLS INGRESS SNI DELETE server_name")
async def delete_certificate(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Delete a server name's certificate; its clients get the default one."""
    await proxy.change(changes.DeleteCertificate(call["server_name"].lower()))


@rule("TLS INGRESS|EGRESS RESET")
async def reset_tls(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Reset all TLS settings for clients (INGRESS) or brokers (EGRESS)."""
    await proxy.change(changes.ResetTls(_side(call)))


@rule("TLS INGRESS|EGRESS PRINT")
async def print_tls(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the TLS settings for clients (INGRESS) or brokers (EGRESS)."""
    settings: TlsSettings = getattr(proxy.configuration, _side(call))
    members = {
        "KEY_FILE": settings.key_file,
        "CERT_CHAIN_FILE": settings.chain_file,
        "CA_CERT_FILE": settings.ca_file,
        "TMP_DH_FILE": settings.dh_file,
        "VERIFY_MODE": " ".join(settings.verify).upper(),
        "CIPHERS": settings.ciphers,
    }
    lines = [f"{name} {value}\n" for name, value in members.items() if value]
    lines += [
        f"SNI {one.server_name} {one.chain_file} {one.key_file}\n" for one in settings.certificates
    ]
    return CommandReply("".join(lines), to_builtins(settings))


# --- LIMIT -----------------------------------------------------------------------------------

_KINDS: Final[dict[str, LimitKind]] = {
    "CONN_RATE": "conn_rate",
    "CONN_RATE_ALARM": "conn_rate_alarm",
    "CONNECTIONS": "connections",
    "TOTAL_CONN": "connections",
    "CONNECTIONS_ALARM": "connections_alarm",
    "TOTAL_CONN_ALARM": "connections_alarm",
    "DATA_RATE": "data_rate",
    "DATA_RATE_ALARM": "data_rate_alarm",
}
_UNITS: Final[dict[LimitKind, str]] = {
    "conn_rate": "connections a second",
    "conn_rate_alarm": "connections a second, beyond which it is logged",
    "connections": "connections at a time",
    "connections_alarm": "connections at a time, beyond which it is logged",
    "data_rate": "bytes a second from each client",
    "data_rate_alarm": "bytes a second from each client, beyond which it is logged",
}


@rule(
    "LIMIT DATA_RATE|DATA_RATE_ALARM VHOST vhost bytes",
    "Limit what each client of one vhost sends; this overrides the default",
)
@rule(
    "LIMIT DATA_RATE|DATA_RATE_ALARM DEFAULT bytes",
    "Limit what each client of any vhost sends, in bytes a second; alarms only log",
)
@rule(
    "LIMIT CONN_RATE|CONN_RATE_ALARM|CONNECTIONS|CONNECTIONS_ALARM|TOTAL_CONN|TOTAL_CONN_ALARM"
    " VHOST vhost number",
    "Limit one vhost's connections; this overrides the default",
)
@rule(
    "LIMIT CONN_RATE|CONN_RATE_ALARM|CONNECTIONS|CONNECTIONS_ALARM|TOTAL_CONN|TOTAL_CONN_ALARM"
    " DEFAULT number",
    "Limit every vhost's connections, per second or open at once; alarms only log",
)
async def set_limit(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Clients above a connection limit get Close 506. Clients above a data rate are slowed down.

    Connection limits apply to the whole proxy, and data rates to each connection. A limit of 0
    connections lets nobody in. TOTAL_CONN is another word for CONNECTIONS.
    """
    value = call.get("bytes")
    if value is None:
        value = call["number"]
    await proxy.change(changes.SetLimit(_KINDS[call.keywords[1]], call.get("vhost"), value))


@rule(f"LIMIT DISABLE {'|'.join(_KINDS)} VHOST vhost", "Remove a vhost's own limit")
@rule(f"LIMIT DISABLE {'|'.join(_KINDS)} DEFAULT", "Remove a limit of every vhost")
async def disable_limit(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """After its own limit is removed, a vhost has the default limit, if one is set."""
    await proxy.change(changes.SetLimit(_KINDS[call.keywords[2]], call.get("vhost"), None))


@rule("LIMIT PRINT [vhost]")
async def print_limits(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show all limits, or those that apply to a vhost."""
    now = proxy.configuration
    vhost = call.get("vhost")
    if vhost is not None:
        held = {kind: now.limit(kind, vhost) for kind in _UNITS}
        value = {kind: number for kind, number in held.items() if number is not None}
        lines = [f"{kind.upper()}: {value[kind]} {_UNITS[kind]}\n" for kind in value]
        return CommandReply("".join(lines) or f"No limits hold for vhost {vhost}.\n", value)
    lines = []
    for kind, unit in _UNITS.items():
        limit = now.limits.get(kind)
        if limit is None:
            continue
        if limit.default is not None:
            lines.append(f"{kind.upper()} DEFAULT: {limit.default} {unit}\n")
        lines += [
            f"{kind.upper()} VHOST {vhost}: {number} {unit}\n"
            for vhost, number in sorted(limit.vhosts.items())
        ]
    limited = to_builtins(now.limits, enc_hook=dict)
    return CommandReply("".join(lines) or "No limits are set.\n", limited)


# --- AUTH ------------------------------------------------------------------------------------


@rule("AUTH SERVICE host port target")
async def set_auth(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Ask an HTTP service about every new session.

    The proxy sends it a protobuf message over HTTP. Clients get Close 403 if the service denies
    them or can't be reached.
    """
    await proxy.change(changes.SetAuth(AuthService(call["host"], call["port"], call["target"])))


@rule("AUTH ALWAYS_ALLOW")
async def always_allow(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Use no authentication service: the broker alone decides."""
    await proxy.change(changes.SetAuth(None))


@rule("AUTH EXTERNAL ADD certificate user password_file")
async def add_external(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Map a certificate's name to a broker user, for clients that log in with EXTERNAL.

    The client presents its certificate in the TLS handshake, and `certificate` is its common name.
    The proxy then logs in at the broker with PLAIN, as `user`. It reads the password file for each
    login, and never shows the password.
    """
    path, _ = await asyncio.to_thread(_read, call["password_file"])
    await proxy.change(
        changes.SetExternal(call["certificate"], ExternalUser(call["user"], str(path)))
    )


@rule("AUTH EXTERNAL DELETE certificate")
async def delete_external(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Delete the broker user for this certificate's name."""
    await proxy.change(changes.SetExternal(call["certificate"], None))


@rule("AUTH PRINT")
async def print_auth(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the authentication service and the users for certificates."""
    now = proxy.configuration
    service = now.auth
    lines = [
        f"SERVICE {service.host} {service.port} {service.target}\n" if service else "ALWAYS_ALLOW\n"
    ]
    lines += [
        f"EXTERNAL {name} {user.user} {user.password_file}\n"
        for name, user in sorted(now.external.items())
    ]
    return CommandReply(
        "".join(lines),
        {"service": to_builtins(service), "external": to_builtins(now.external, enc_hook=dict)},
    )


# --- TIMEOUT ---------------------------------------------------------------------------------

_PHASES: Final = {field.name: field.default for field in dataclasses.fields(ProxyTimeouts)}


def _phase(call: ParsedCommand) -> str:
    name: str = call["phase"].lower()
    if name not in _PHASES:
        raise ProxyError(f"No phase '{name}'; there are {', '.join(_PHASES)}.")
    return name


@rule("TIMEOUT SET phase seconds")
async def set_timeout(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Set the timeout of a phase of a session.

    TIMEOUT PRINT shows the phases.
    """
    await proxy.change(changes.SetTimeout(_phase(call), call["seconds"]))


@rule("TIMEOUT RESET phase")
async def reset_timeout(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Restore a phase's default timeout."""
    await proxy.change(changes.SetTimeout(_phase(call), None))


@rule("TIMEOUT PRINT")
async def print_timeouts(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the timeouts of all phases, in seconds."""
    value = {**_PHASES, **proxy.configuration.timeouts}
    return CommandReply(
        "".join(f"{name} = {seconds:g}\n" for name, seconds in value.items()), value
    )
