"""Defines the paths where a host keeps dray's settings, certificates and data."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dray.tls import TlsFiles

__all__ = ["Layout"]


@dataclass(frozen=True, slots=True)
class Layout:
    """The paths of one host.

    Attributes:
        root: The root directory; tests use another one.
    """

    root: Path = Path("/")

    @property
    def settings(self) -> Path:
        """The directory of the daemons' settings files."""
        return self.root / "etc/dray"

    @property
    def node_settings(self) -> Path:
        """Settings of the node daemon."""
        return self.settings / "node.toml"

    @property
    def scheduler_settings(self) -> Path:
        """Settings of the scheduler; only managers have them."""
        return self.settings / "scheduler.toml"

    @property
    def store_settings(self) -> Path:
        """Configuration of etcd; only managers have it."""
        return self.settings / "etcd.yaml"

    @property
    def data(self) -> Path:
        """The directory of all persistent state."""
        return self.root / "var/lib/dray"

    @property
    def logs(self) -> Path:
        """The log directory of `dray daemon`'s daemons; under systemd they log to the journal."""
        return self.data / "log"

    @property
    def node_data(self) -> Path:
        """The node daemon's data directory, which holds the node's id."""
        return self.data / "node"

    @property
    def identity(self) -> TlsFiles:
        """The node's certificate, key and CA files."""
        directory = self.data / "identity"
        return TlsFiles(directory / "cert.pem", directory / "key.pem", directory / "ca.pem")

    @property
    def manager(self) -> Path:
        """The directory of a manager's keys and etcd data; only root may read it."""
        return self.data / "manager"

    @property
    def secrets_key(self) -> Path:
        """The key that encrypts secrets and the cluster's CA in etcd."""
        return self.manager / "secrets.key"

    @property
    def store_authority_key(self) -> Path:
        """The private key of etcd's CA."""
        return self.manager / "store-ca.key"

    @property
    def store_identity(self) -> TlsFiles:
        """The certificate of the local etcd, which the scheduler also uses as its etcd client."""
        names = ("store.pem", "store.key", "store-ca.pem")
        cert, key, ca = (self.manager / name for name in names)
        return TlsFiles(cert, key, ca)

    @property
    def store_data(self) -> Path:
        """Data of this host's etcd."""
        return self.manager / "etcd"

    @property
    def backups(self) -> Path:
        """The directory of the daily backups, unless the scheduler's settings name another."""
        return self.manager / "backups"
