"""Configures a Docker engine of the lab, and asks whether it answers."""

import http.client
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

PING_TIMEOUT_S = 2.0
PROGRAMS = (
    *("containerd", "containerd-shim", "containerd-shim-runc-v1", "containerd-shim-runc-v2"),
    *("ctr", "docker", "docker-init", "docker-proxy", "dockerd", "runc"),
)

# Settings every host's engine starts with. `live-restore`: containers outlive their engine.
DEFAULTS: Mapping[str, object] = {
    "exec-opts": ["native.cgroupdriver=cgroupfs"],
    "hosts": ["unix:///run/docker.sock"],
    "live-restore": True,
    "shutdown-timeout": 5,
    "storage-driver": "overlay2",
    "userland-proxy": False,
}

STORES: Final[dict[str, dict[str, Any]]] = {
    "classic": {},
    "containerd": {
        "releases": ("trixie",),
        "engines": ({"features": {"containerd-snapshotter": True}},),
    },
}
"""The arguments of a lab for each of Docker's image stores."""


def settings(own: Mapping[str, object]) -> dict[str, object]:
    """Return an engine's daemon.json: the defaults and its own settings.

    With containerd's image store the driver that stacks layers has another name.
    """
    features = own.get("features")
    if isinstance(features, dict) and features.get("containerd-snapshotter"):
        return {**DEFAULTS, "storage-driver": "overlayfs", **own}
    return {**DEFAULTS, **own}


class _UnixConnection(http.client.HTTPConnection):
    """HTTP over a Unix socket."""

    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("docker", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        """Connect to the socket."""
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


def answers(path: Path) -> bool:
    """Return whether an engine answers on this socket."""
    connection = _UnixConnection(path, PING_TIMEOUT_S)
    try:
        connection.request("GET", "/_ping")
        return connection.getresponse().status == http.client.OK
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()
