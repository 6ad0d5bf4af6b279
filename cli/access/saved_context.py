"""Defines a saved context: the addresses and credentials that a user has for one cluster."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dray.addresses import HostPort

__all__ = ["SavedContext"]


@dataclass(frozen=True, slots=True)
class SavedContext:
    """A user's addresses and credentials for one cluster.

    Attributes:
        name: The context's local name.
        hosts: Scheduler addresses, tried in order.
        cluster_id: The cluster's id.
        user: The user's name in the cluster.
        role: The user's role, as of the last login or renewal.
        projects: The projects that a deployer may change.
        ends_unix_s: When the certificate expires.
        folder: The directory that holds the context's files.
    """

    name: str
    hosts: tuple[HostPort, ...]
    cluster_id: str = ""
    user: str = ""
    role: str = ""
    projects: tuple[str, ...] = ()
    ends_unix_s: float = 0.0
    folder: Path = Path()

    @property
    def cert(self) -> Path:
        """The certificate."""
        return self.folder / "cert.pem"

    @property
    def key(self) -> Path:
        """Its private key."""
        return self.folder / "key.pem"

    @property
    def ca(self) -> Path:
        """The cluster's CA certificates; the first is the signing CA."""
        return self.folder / "ca.pem"
