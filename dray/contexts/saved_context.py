"""Defines a saved context: the addresses and credentials that a user has for one cluster."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import HostPort

NODE_CONTEXT: Final = "@node"
"""The context that a node keeps for its imported projects. No user's can have this name."""
NODE_LOGIN_DIRECTORY: Final = Path("/var/lib/dray-login")


@dataclass(frozen=True, slots=True)
class SavedContext:
    """A user's addresses and credentials for one cluster.

    Attributes:
        name: The context's local name.
        hosts: Scheduler addresses, tried in order.
        user: The user's name in the cluster.
        role: The user's role, as of the last login or renewal.
        projects: The projects that a deployer may change.
        cert_expires_unix_s: When the certificate expires.
        directory: The directory that holds the context's files.
    """

    name: str
    hosts: tuple[HostPort, ...]
    cluster_id: str = ""
    user: str = ""
    role: str = ""
    projects: tuple[str, ...] = ()
    cert_expires_unix_s: float = 0.0
    directory: Path = Path()

    @property
    def cert_path(self) -> Path:
        """The certificate."""
        return self.directory / "cert.pem"

    @property
    def key_path(self) -> Path:
        """Its private key."""
        return self.directory / "key.pem"

    @property
    def ca_path(self) -> Path:
        """The cluster's CA certificates; the first is the signing CA."""
        return self.directory / "ca.pem"
