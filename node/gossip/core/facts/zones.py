"""Names the facts with which a service prefers the endpoints in the caller's zone.

They are separate from the service's own fact, which older releases reject if it has an unknown
flag. Those pass these facts on, and balance over all zones.
"""

from __future__ import annotations

from typing import Final

from dray.model import ServiceKey

__all__ = ["ZONE_FACT_NAME", "parse_preference_fact_name", "preference_fact_name"]

ZONE_FACT_NAME: Final = "node:zone"  # its value is the node's label `zone`
_PREFERENCE_PREFIX: Final = "near:"  # no longer than "service:", so that the name fits too


def preference_fact_name(service: ServiceKey) -> str:
    """Return the name of the fact whose presence marks a node's endpoints of a service."""
    return f"{_PREFERENCE_PREFIX}{service.project}/{service.service}"


def parse_preference_fact_name(name: str) -> ServiceKey | None:
    """Return the service that a preference is about, or None for any other fact."""
    if not name.startswith(_PREFERENCE_PREFIX):
        return None
    project, _, service = name.removeprefix(_PREFERENCE_PREFIX).partition("/")
    return ServiceKey(project, service)
