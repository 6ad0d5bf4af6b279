"""Defines what schedulers, nodes and clients share about the dashboard that a cluster serves.

Each node with an ingress proxy runs the dashboard's server, on a socket in the proxy's directory.
"""

from __future__ import annotations

import hashlib
from typing import Final

from dray.cluster.ingress import PROXY
from dray.model import ServiceKey

WEB_SERVICE: Final = ServiceKey(PROXY.project, "dashboard")
"""Stands for the dashboard in routes and their metrics; it has no containers."""
WEB_SOCKET: Final = "web.sock"
LOGIN_PATH: Final = "/login"


def format_login_url(host: str) -> str:
    """Return the URL of the login page, which is also the redirect URI for OpenID providers."""
    return f"https://{host}{LOGIN_PATH}"


def hash_secret(secret: str) -> str:
    """Return what the cluster stores of a link's code or a session's token."""
    return hashlib.sha256(secret.encode()).hexdigest()


def mark_as_served(digest: bytes) -> bytes:
    """Return what a node reports for the dashboard's route once its server works too."""
    return digest + b"+"
