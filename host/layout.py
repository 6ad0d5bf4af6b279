"""Defines the paths where a host keeps dray's settings, certificates and data."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dray.tls import TlsFiles


@dataclass(frozen=True, slots=True)
class HostLayout:
    """The paths of one host.

    Attributes:
        root: The root directory; tests use another one.
    """

    root: Path = Path("/")

    @property
    def settings_directory(self) -> Path:
        """The directory of the daemons' settings files."""
        return self.root / "etc/dray"

    @property
    def node_settings_file(self) -> Path:
        """Settings of the node daemon."""
        return self.settings_directory / "node.toml"

    @property
    def scheduler_settings_file(self) -> Path:
        """Settings of the scheduler; only managers have them."""
        return self.settings_directory / "scheduler.toml"

    @property
    def etcd_settings_file(self) -> Path:
        """Configuration of etcd; only managers have it."""
        return self.settings_directory / "etcd.yaml"

    @property
    def setup_marker_file(self) -> Path:
        """Names the command whose setup is in progress, and exists only until that is complete."""
        return self.settings_directory / "unfinished"

    @property
    def data_directory(self) -> Path:
        """The directory of all persistent state."""
        return self.root / "var/lib/dray"

    @property
    def log_directory(self) -> Path:
        """The log directory of `dray daemon`'s daemons; under systemd they log to the journal."""
        return self.data_directory / "log"

    @property
    def node_data_directory(self) -> Path:
        """The node daemon's data directory, which holds the node's id."""
        return self.data_directory / "node"

    @property
    def node_tls_files(self) -> TlsFiles:
        """The node's certificate, key and CA files."""
        directory = self.data_directory / "identity"
        return TlsFiles(directory / "cert.pem", directory / "key.pem", directory / "ca.pem")

    @property
    def join_key_file(self) -> Path:
        """The node's next key, from the first attempt to join until its certificate is written."""
        return self.node_data_directory / "join.key"

    @property
    def manager_directory(self) -> Path:
        """The directory of a manager's keys and etcd data; only root may read it."""
        return self.data_directory / "manager"

    @property
    def secrets_key_file(self) -> Path:
        """The key that encrypts secrets and the cluster's CA in etcd."""
        return self.manager_directory / "secrets.key"

    @property
    def etcd_ca_key_file(self) -> Path:
        """The private key of etcd's CA."""
        return self.manager_directory / "store-ca.key"

    @property
    def etcd_tls_files(self) -> TlsFiles:
        """The certificate of the local etcd, which the scheduler also uses as its etcd client."""
        names = ("store.pem", "store.key", "store-ca.pem")
        cert, key, ca = (self.manager_directory / name for name in names)
        return TlsFiles(cert, key, ca)

    @property
    def etcd_data_directory(self) -> Path:
        """Data of this host's etcd."""
        return self.manager_directory / "etcd"

    @property
    def etcd_version_file(self) -> Path:
        """The minor version of the bundled etcd that this manager runs; missing: PATH's etcd."""
        return self.manager_directory / "etcd-version"

    @property
    def releases_directory(self) -> Path:
        """The directory of installed bundles, each in a directory named after its version."""
        return self.root / "opt/dray"

    @property
    def current_release_link(self) -> Path:
        """The symbolic link to the release that commands and daemons start from."""
        return self.releases_directory / "current"

    @property
    def backup_directory(self) -> Path:
        """The directory of the daily backups, unless the scheduler's settings name another."""
        return self.manager_directory / "backups"
