"""Defines what schedulers and nodes share about the push webhooks that the ingress serves."""

from __future__ import annotations

from typing import Final

from dray.cluster.ingress import PROXY
from dray.model import ServiceKey

WEBHOOK_SERVICE: Final = ServiceKey(PROXY.project, "webhooks")
"""Stands for the webhooks in routes; it has no containers."""
WEBHOOK_SOCKET: Final = "webhooks.sock"
INGRESS_PATH_PREFIX: Final = "/.well-known/dray"
"""Precedes `/sync/PROJECT` on a host name whose other paths are an application's."""
CONNECTIONS_MAX: Final = 64  # of a node, and of a scheduler
REQUEST_TIMEOUT_S: Final = 10.0
