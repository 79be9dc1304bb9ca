"""Checks the configuration that a proxy of 2.2.0 hands over at a restart.

In 2.2.0, three unset settings were lenient, and now they are strict. Applying the new meaning
unasked could lock clients out in the middle of a restart, and keeping the former one would leave
the proxy unsafe. So the operator must have chosen, or else the old process goes on serving.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from ciphermq.errors import ConfigError, HandoverFailed
from ciphermq.proxy import config
from ciphermq.proxy.model import Configuration, SealingSettings


def with_choices(running: Configuration, file: Path | None) -> Configuration:
    """Return the configuration to go on with. Raises `HandoverFailed` if a choice is missing."""
    sealing = running.sealing
    # 2.2.0 takes `false` for an unset value, and omits it. So only the file can show that choice.
    with suppress(ConfigError):
        saved = config.load(file, missing_ok=True).sealing if file else None
        if saved is not None and _without_false(saved) == sealing:
            sealing = saved
    steps = []
    if not running.egress.verify and any(backend.tls for backend in running.backends.values()):
        steps.append(
            "Brokers' certificates are now verified: run TLS EGRESS CA_CERT_FILE and TLS EGRESS "
            "VERIFY_MODE PEER, or else VERIFY_MODE NONE."
        )
    if sealing is not None and sealing.identity and sealing.strict is None:
        steps.append(
            "Nothing passes without a sealing rule now: run SEAL STRICT ON, or else write "
            "`strict = false` into the saved file."
        )
    if sealing is not None and any(rule.required is None for rule in sealing.consume):
        steps.append(
            "Consumers now require seals: add REQUIRED to each consume rule, or else write "
            "`required = false` into the rule in the saved file."
        )
    if steps:
        raise HandoverFailed(
            f"The running proxy relies on defaults of 2.2.0, so it goes on. {' '.join(steps)} Then "
            "restart it again."
        )
    return replace(running, sealing=sealing)


def _without_false(settings: SealingSettings) -> SealingSettings:
    """Return the settings as a proxy of 2.2.0 hands them over."""
    consume = tuple(
        replace(rule, required=rule.required or None, unchanged=rule.unchanged or None)
        for rule in settings.consume
    )
    return replace(settings, strict=settings.strict or None, consume=consume)
