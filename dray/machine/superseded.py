"""Marks a manager's etcd data as stale after a quorum recovery or restore that excluded it.

Neither etcd nor the scheduler starts on such data. The marker lies inside etcd's data directory, so
it goes away when the manager rejoins and gets new data.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import HostPort, parse_host_port
from dray.errors import InvalidRequest
from dray.utils.atomic_files import write_file

_MARKER_FILE_NAME: Final = "superseded"


@dataclass(frozen=True, slots=True)
class StaleEtcdMarker:
    """A marker: its file, and a scheduler of the cluster that continued, if that can be read."""

    path: Path
    new_cluster_scheduler: HostPort | None

    @property
    def error_message(self) -> str:
        """Why the manager is stopped."""
        where = f" at {self.new_cluster_scheduler.host}" if self.new_cluster_scheduler else ""
        return (
            f"the cluster was recovered{where} without this manager, whose etcd and scheduler "
            "stay stopped so that they form no second cluster"
        )

    @property
    def hint(self) -> str:
        """What the operator can do."""
        host = self.new_cluster_scheduler.host if self.new_cluster_scheduler else "ADDRESS"
        return (
            f"to rejoin: `dray readdress {host}`; if this node was removed: `dray leave --force`, "
            f"then `dray join`. Only if that cluster is lost for good, delete {self.path}"
        )


def mark_etcd_data_stale(etcd_data: Path, successor: HostPort) -> None:
    """Write the marker. Blocks on the disk.

    Raises:
        DrayError: The disk is full or broken.
    """
    write_file(etcd_data / _MARKER_FILE_NAME, f"{successor}\n".encode())


def read_stale_etcd_marker(etcd_data: Path) -> StaleEtcdMarker | None:
    """Return the marker of an etcd data directory; None: it has none. Blocks on the disk."""
    path = etcd_data / _MARKER_FILE_NAME
    try:
        return StaleEtcdMarker(path, parse_host_port(path.read_text("ascii", "replace").strip()))
    except OSError:  # there is no marker
        return None
    except InvalidRequest:
        return StaleEtcdMarker(path, None)
