"""TLS contexts for clients and brokers, made from the configuration.

Files are read when a context is first used, so a missing file affects only connections that need
it. A changed configuration makes new `TlsContexts`.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from ciphermq._common import textfile
from ciphermq._common.presence import is_dir
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import ConfigError
from ciphermq.proxy.model import Configuration, TlsSettings

_log = get_logger("proxy.session")

_OPTIONS: Final = ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
"""The options of all TLS contexts.

Renegotiation is off, because it would let a peer change its identity, and use our CPU time at will.
"""


class TlsContexts:
    """One configuration's contexts: one for clients, one for brokers."""

    def __init__(self, configuration: Configuration, former: TlsContexts | None = None) -> None:
        """Prepare the contexts for `configuration`. `former` has those from before the change.

        When a certificate chain and its key are replaced one after the other, clients get the old
        pair until the new files match.
        """
        self._configuration = configuration
        self.former: TlsContexts | None = None
        if former is not None:
            # `former` is the fallback while the new certificate and key don't match. But files are
            # loaded only when a TLS client connects. If none has connected since the previous
            # change, `former` has nothing loaded, so use the fallback that `former` itself had.
            former = former.former or former
            self.former = former if former.differs_only_in_certificate(configuration) else None

    def differs_only_in_certificate(self, other: Configuration) -> bool:
        """Return whether `other` has the same client-side TLS settings, except chain and key."""
        bare = [
            replace(one.ingress, chain_file="", key_file="") for one in (self._configuration, other)
        ]
        return bare[0] == bare[1]

    @cached_property
    def for_clients(self) -> ssl.SSLContext:
        """The context for clients of secure listeners. Raises `ConfigError` when there is no
        certificate."""
        former, self.former = self.former, None
        try:
            return self._make_for_clients()
        except ConfigError as error:
            if former is None:
                raise
            _log.error("clients get the previous certificate", reason=str(error))
            return former.for_clients

    def _make_for_clients(self) -> ssl.SSLContext:
        settings = self._configuration.ingress
        context = _server(settings, settings.chain_file, settings.key_file)
        named = {
            one.server_name: _server(settings, one.chain_file, one.key_file)
            for one in settings.certificates
        }
        if named:
            context.sni_callback = _choose(named)
        return context

    @cached_property
    def for_brokers(self) -> ssl.SSLContext:
        """The context for backends with TLS. It checks the broker's name. Raises `ConfigError`."""
        settings = self._configuration.egress
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.options |= _OPTIONS
        if set(settings.verify) == {"none"}:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        elif settings.ca_file:
            _load_cas(context, settings.ca_file)
        else:
            context.load_default_certs()
        if settings.chain_file:
            _load_certificate(context, settings.chain_file, settings.key_file)
        _ciphers(context, settings)
        return context


def check(configuration: Configuration) -> None:
    """Raise `ConfigError` if the configured certificates would lock out all TLS clients. It is no
    error if the certificate or the key has not been set yet.
    """
    settings = configuration.ingress
    both = settings.chain_file and settings.key_file
    if both and any(one.secure for one in configuration.listeners):
        _ = TlsContexts(configuration).for_clients


def check_pair(chain_file: str, key_file: str) -> None:
    """Raise `ConfigError` if the certificate and key don't match."""
    _load_certificate(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), chain_file, key_file)


def _server(settings: TlsSettings, chain_file: str, key_file: str) -> ssl.SSLContext:
    if not chain_file:
        raise ConfigError(
            "TLS towards clients has no certificate: set TLS INGRESS CERT_CHAIN_FILE and KEY_FILE"
        )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= _OPTIONS
    # Disable session tickets, because a resumed session skips the check of the client's
    # certificate.
    context.num_tickets = 0
    context.options |= ssl.OP_NO_TICKET
    _load_certificate(context, chain_file, key_file)
    if settings.ca_file:
        _load_cas(context, settings.ca_file)
    if set(settings.verify) - {"none"}:
        strict = "fail_if_no_peer_cert" in settings.verify
        context.verify_mode = ssl.CERT_REQUIRED if strict else ssl.CERT_OPTIONAL
    if settings.dh_file:
        _check_size(settings.dh_file)
        _read(settings.dh_file, lambda: context.load_dh_params(settings.dh_file))
    _ciphers(context, settings)
    return context


def _choose(named: dict[str, ssl.SSLContext]) -> Callable[[Any, str | None, Any], None]:
    def chosen(sock: ssl.SSLSocket, name: str | None, _: ssl.SSLContext) -> None:
        name = (name or "").lower()
        wild = "*." + name.partition(".")[2]
        if (context := named.get(name) or named.get(wild)) is not None:
            sock.context = context

    return chosen


def _load_certificate(context: ssl.SSLContext, chain_file: str, key_file: str) -> None:
    def no_passphrase() -> str:
        # Without this callback, OpenSSL would prompt for the key's passphrase on the terminal.
        raise ConfigError(f"the private key {key_file or chain_file} is encrypted: decrypt it")

    def load() -> None:
        try:
            context.load_cert_chain(chain_file, key_file or None, no_passphrase)
        except ssl.SSLError as error:
            if error.reason != "KEY_VALUES_MISMATCH":
                raise
            raise ConfigError(_mismatch(chain_file, key_file or chain_file)) from error

    _check_size(chain_file)
    _check_size(key_file or chain_file)
    _read(f"{chain_file} with {key_file}" if key_file else chain_file, load)


def _mismatch(chain_file: str, key_file: str) -> str:
    """Return the error message for a chain whose first certificate doesn't belong to the key."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    public = load_pem_private_key(textfile.read_pem(Path(key_file)), None).public_key()
    chain = x509.load_pem_x509_certificates(textfile.read_pem(Path(chain_file)))
    places = [place for place, one in enumerate(chain, 1) if one.public_key() == public]
    if places:
        return (
            f"{chain_file} has the certificate of {key_file} in place {places[0]}: it must be the "
            "first, and those of its CAs follow."
        )
    return f"{key_file} is not the key of {chain_file}."


def _load_cas(context: ssl.SSLContext, ca_file: str) -> None:
    where = {"capath": ca_file} if is_dir(Path(ca_file)) else {"cafile": ca_file}
    _check_size(ca_file)
    _read(ca_file, lambda: context.load_verify_locations(**where))


def _ciphers(context: ssl.SSLContext, settings: TlsSettings) -> None:
    if settings.ciphers:
        _read(f"cipher list {settings.ciphers}", lambda: context.set_ciphers(settings.ciphers))


def _check_size(file: str) -> None:
    _read(file, lambda: textfile.check_pem_size(Path(file)))


def _read(what: str, load: Callable[[], object]) -> None:
    try:
        load()
    except OSError as error:
        raise ConfigError(f"TLS can't use {what}: {error.strerror or error}") from error
