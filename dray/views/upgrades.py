"""Defines API responses about upgrades of dray itself."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.names import NodeId
from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "GetUpgradeResponse",
    "NodeUpgrade",
    "NodeUpgradeState",
    "StartUpgradeResponse",
    "Upgrade",
    "UpgradeBundle",
    "UpgradePhase",
    "UploadBundleResponse",
]


@dataclass(frozen=True, slots=True)
class UpgradeBundle:
    """A bundle of dray for one architecture.

    Attributes:
        architecture: "amd64" or "arm64".
        sha256: Of the archive, in lower-case hexadecimal.
        size_bytes: Of the archive.
        etcd_versions: The versions of etcd in it, one for each minor version.
    """

    architecture: str = ""
    sha256: str = ""
    size_bytes: int = 0
    etcd_versions: tuple[str, ...] = ()


class UpgradePhase(enum.Enum):
    """What an upgrade is doing."""

    BACKUP = 1
    """The leader backs up the cluster."""
    STAGING = 2
    """Nodes fetch, verify and test the release. Nothing restarts."""
    SWITCHING = 3
    """Nodes restart their daemons with the release."""
    ETCD = 4
    """Managers restart etcd with a newer version."""
    DONE = 5
    """All connected nodes run the release; others catch up when they return."""
    STOPPED = 6
    """It has failed, and changes nothing more."""


@dataclass(frozen=True, slots=True)
class Upgrade:
    """An upgrade or rollback. The store holds the latest one.

    Attributes:
        upgrade_id: Id of the request that started it.
        version: The release that all nodes get.
        phase: What it is doing.
        generation: The cluster's generation when it started.
        bundles: The release's bundles; empty: nodes must have it installed.
        previous_version: The release that a rollback returns to; empty: none.
        previous_bundles: Its bundles, if the managers have them.
        is_rollback: It is a rollback, which leaves etcd alone.
        timeout_s: How long a restarted node daemon may take to become ready.
        switching: The nodes that are restarting their daemons or etcd.
        etcd_version: The version that etcd is being upgraded to; empty: none.
        behind: The nodes that were absent when it ended, and have not caught up.
        waiting: What it waits for.
        failure: Why it has stopped, or why a node could not catch up.
        log_tail: The last log lines of the release that failed.
        backup: Where its backup is; empty: none was made.
        by: The user who started it.
        started_unix_s: When it started.
        extends_leases: The leader grants singletons extended leases.
        has_extended_leases: Extended leases may not have expired yet.
        is_announced: The event of its start is stored.
        switched: The nodes that it has switched so far, which must stay connected.
    """

    upgrade_id: str
    version: str
    phase: UpgradePhase
    generation: int = 0
    bundles: tuple[UpgradeBundle, ...] = ()
    previous_version: str = ""
    previous_bundles: tuple[UpgradeBundle, ...] = ()
    is_rollback: bool = False
    timeout_s: float = 0.0
    switching: tuple[NodeId, ...] = ()
    etcd_version: str = ""
    behind: tuple[NodeId, ...] = ()
    waiting: str = ""
    failure: str = ""
    log_tail: str = ""
    backup: str = ""
    by: str = ""
    started_unix_s: float = 0.0
    extends_leases: bool = False
    has_extended_leases: bool = False
    is_announced: bool = False
    switched: tuple[NodeId, ...] = ()

    @property
    def is_running(self) -> bool:
        """Whether it has neither ended nor stopped."""
        return self.phase not in (UpgradePhase.DONE, UpgradePhase.STOPPED)

    @property
    def title(self) -> str:
        """Its name in messages: "upgrade to 0.2.0"."""
        return f"{'rollback' if self.is_rollback else 'upgrade'} to {self.version}"


class NodeUpgradeState(enum.Enum):
    """How far a node is in an upgrade."""

    ABSENT = 1
    """It is not connected."""
    TOO_OLD = 2
    """Its daemon cannot upgrade itself."""
    PENDING = 3
    """It runs another release, and has not begun."""
    WORKING = 4
    """It is carrying out a step."""
    STAGED = 5
    """It has installed and tested the release."""
    UPGRADED = 6
    """It runs the release."""
    FAILED = 7
    """A step has failed; it runs the release that it had."""


@dataclass(frozen=True, slots=True)
class NodeUpgrade:
    """One node in an upgrade.

    Attributes:
        name: Its name.
        state: How far it is.
        version: The version of its daemon; empty: unknown.
        architecture: Its architecture; empty: unknown.
        address: Its advertised address; empty: unknown.
        is_manager: It is a manager.
        is_leader: The leader runs on its host.
        problem: Why its last step failed.
    """

    name: str
    state: NodeUpgradeState
    version: str = ""
    architecture: str = ""
    address: str = ""
    is_manager: bool = False
    is_leader: bool = False
    problem: str = ""


@dataclass(frozen=True, slots=True)
class UploadBundleResponse:
    """The bundle is stored."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class StartUpgradeResponse:
    """The upgrade that was started, or the same one that was running already."""

    header: ResponseHeader = NO_HEADER
    upgrade: Upgrade | None = None


@dataclass(frozen=True, slots=True)
class GetUpgradeResponse:
    """The latest upgrade, if there has been one, and all nodes by name."""

    header: ResponseHeader = NO_HEADER
    upgrade: Upgrade | None = None
    nodes: tuple[NodeUpgrade, ...] = ()
