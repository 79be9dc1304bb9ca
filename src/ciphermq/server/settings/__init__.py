"""The configuration: its settings, how they are read, and the messages for wrong ones."""

from __future__ import annotations

from ciphermq.server.settings.access_rules import AccessRule, AccessSection
from ciphermq.server.settings.catalog import DatabaseSection, EncryptionSection
from ciphermq.server.settings.engine import EngineSection
from ciphermq.server.settings.loader import check_files, load_server_settings
from ciphermq.server.settings.rendering import render_config, render_settings
from ciphermq.server.settings.server import (
    DeliverySection,
    LimitsSection,
    LoggingSection,
    ServerSection,
    ServerSettings,
    StorageSection,
    TlsSection,
    V1Section,
)
from ciphermq.server.settings.values import Address

__all__ = [
    "AccessRule",
    "AccessSection",
    "Address",
    "DatabaseSection",
    "DeliverySection",
    "EncryptionSection",
    "EngineSection",
    "LimitsSection",
    "LoggingSection",
    "ServerSection",
    "ServerSettings",
    "StorageSection",
    "TlsSection",
    "V1Section",
    "check_files",
    "load_server_settings",
    "render_config",
    "render_settings",
]
