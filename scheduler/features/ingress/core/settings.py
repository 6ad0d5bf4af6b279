"""Merges a change into the ingress's settings, which are stored as the proxies' project."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final
from urllib.parse import urlsplit

from dray.cluster.ingress import (
    ACME_URL,
    IMAGE,
    Acme,
    ProxyOptions,
    acme_of,
    logs_requests,
    proxy_options_of,
    proxy_project,
)
from dray.errors import InvalidRequest
from dray.model import ProjectSpec
from dray.utils.partial_update import merge_changes
from dray.views import IngressSettings

_SERVER_CREDENTIALS: Final = ("acme_authority", "acme_eab_key_id", "acme_eab_key")


def read_settings(project: ProjectSpec | None, eab_key: str) -> IngressSettings:
    """Return the settings of the proxies' project; the defaults if there is none."""
    if project is None or not project.services:
        return IngressSettings(image=IMAGE, acme_url=ACME_URL)
    service, acme, options = project.services[0], acme_of(project), proxy_options_of(project)
    return IngressSettings(
        image=service.task.container.image.reference,
        needs_node_label=bool(service.placement.constraints),
        email=acme.email,
        acme_url=acme.url,
        acme_authority=acme.authority,
        acme_eab_key_id=acme.eab_key_id,
        acme_eab_key=eab_key,
        has_access_log=logs_requests(project),
        trusted_proxies=options.trusted_proxies,
        proxy_protocol_from=options.proxy_protocol_from,
        kept_headers=options.kept_headers,
    )


def merge_settings(
    stored: IngressSettings, given: IngressSettings, changed: Collection[str]
) -> IngressSettings:
    """Return the settings after a change. Another CA gets none of the old one's credentials.

    Raises:
        InvalidRequest: The CA's URL is malformed, or the account binding is incomplete.
    """
    given = replace(given, image=given.image or IMAGE, acme_url=given.acme_url or ACME_URL)
    if "acme_url" in changed and _parse_server(given.acme_url) != _parse_server(stored.acme_url):
        stored = merge_changes(stored, IngressSettings(), _SERVER_CREDENTIALS)
    merged = merge_changes(stored, given, changed)
    if bool(merged.acme_eab_key_id) != bool(merged.acme_eab_key):
        raise InvalidRequest("an external account binding needs both its key and the key's id")
    return merged


def _parse_server(url: str) -> str:
    try:
        return urlsplit(url).netloc.lower()
    except ValueError:
        raise InvalidRequest("the URL of the ACME server is malformed") from None


def build_project(settings: IngressSettings) -> ProjectSpec:
    """Return the proxies' project with these settings."""
    return proxy_project(
        settings.image,
        Acme(
            settings.acme_url,
            settings.acme_authority,
            settings.email,
            settings.acme_eab_key_id,
            settings.acme_eab_key,
        ),
        is_everywhere=not settings.needs_node_label,
        has_access_log=settings.has_access_log,
        options=ProxyOptions(
            settings.trusted_proxies, settings.proxy_protocol_from, settings.kept_headers
        ),
    )
