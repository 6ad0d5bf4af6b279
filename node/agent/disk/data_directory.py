"""Reads and writes the node's data directory, which holds all state that survives a restart."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition
from dray.names import NodeId, RandomIds
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.identity import Identity, NodeConfig
from dray.node.agent.disk.disk_format import (
    StoredTasks,
    pack_assignment,
    pack_config,
    pack_identity,
    pack_network,
    unpack_assignment,
    unpack_config,
    unpack_identity,
    unpack_network,
    unpack_tasks,
)
from dray.node.interfaces import NetworkConfig
from dray.node.system.files import lock_directory, make_directory, read_file
from dray.utils.atomic_files import write_file

_BOOT_ID_PATH: Final = Path("/proc/sys/kernel/random/boot_id")
# The leader and the containers' labels have their content too, so a bad sector stops no daemon.
_REPLACEABLE_FILES: Final = ("assignment.json", "tasks.json")
_RETURN_PATHS_FILE: Final = "return-paths"  # the ids of the peers with `has_return_path`


class DataDirectory:
    """The node's data directory. Its methods block: call them in a thread.

    Every write is atomic and durable when the method returns. Files have mode 0600: the
    configuration contains the keys of gossip.

    Every method raises `DrayError` when reading or writing fails; the old content stays then.

    A file that cannot be decoded (a broken disk, a newer version) is renamed and counts as missing:
    the engine shows what runs, and the leader sends the rest again.
    """

    def __init__(self, directory: Path) -> None:
        """Set the directory; nothing is read or created yet."""
        self.path = directory
        self._lock_fd = -1
        self._decode_errors: list[str] = []

    def pop_decode_errors(self) -> tuple[str, ...]:
        """Return the files that could not be decoded since the last call, with the reasons."""
        problems, self._decode_errors = tuple(self._decode_errors), []
        return problems

    def open(self, new_id: Callable[[], str], unix_s: float) -> Identity:
        """Create the directory if necessary, lock it, and store a new boot number.

        Args:
            new_id: Generates the node's id at its first start.

        Returns:
            The node's identity, with the new boot number: max(previous + 1, Unix seconds).
        """
        make_directory(self.path)
        if self._lock_fd < 0:
            self._lock_fd = lock_directory(self.path)
        stored = self._read_identity()
        if stored is None:
            stored = Identity(NodeId(new_id()), 0)
        identity = replace(stored, life=max(stored.life + 1, int(unix_s)))
        self.write_identity(identity)
        return identity

    def close(self) -> None:
        """Release the lock on the directory."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def write_identity(self, identity: Identity) -> None:
        """Store the node's identity."""
        write_file(self.path / "identity.json", pack_identity(identity))

    def read_config(self) -> NodeConfig | None:
        """Return the node's configuration; None: it never joined a cluster."""
        return self._read_and_decode("config.json", unpack_config)

    def write_config(self, config: NodeConfig) -> None:
        """Store the node's configuration."""
        write_file(self.path / "config.json", pack_config(config))

    def read_network(self) -> NetworkConfig | None:
        """Return the last network configuration, or None if there is no readable one.

        `dray node doctor` calls this while the daemon runs, so a broken file is not renamed.
        """
        data = read_file(self.path / "network.json")
        with contextlib.suppress(FailedPrecondition):  # a missing or damaged file counts as none
            return None if data is None else self._add_return_paths(unpack_network(data))
        return None

    def _add_return_paths(self, config: NetworkConfig) -> NetworkConfig:
        """Without them, clients would lose their addresses in the first seconds after a boot."""
        ids = set((read_file(self.path / _RETURN_PATHS_FILE) or b"").split())
        peers = (
            replace(peer, has_return_path=peer.node_id.encode() in ids) for peer in config.peers
        )
        return replace(config, peers=tuple(peers))

    def write_network(self, config: NetworkConfig) -> None:
        """Store the network configuration, for `dray node doctor`."""
        write_file(self.path / "network.json", pack_network(config))
        ids = " ".join(peer.node_id for peer in config.peers if peer.has_return_path).encode()
        if ids != (read_file(self.path / _RETURN_PATHS_FILE) or b""):
            write_file(self.path / _RETURN_PATHS_FILE, ids)

    def read_assignment(self) -> AssignedTasks | None:
        """Return the tasks assigned last; None: what the node should run is *unknown*."""
        return self._read_and_decode("assignment.json", unpack_assignment)

    def write_assignment(self, assigned: AssignedTasks) -> None:
        """Store the assigned tasks."""
        write_file(self.path / "assignment.json", pack_assignment(assigned))

    def read_tasks(self) -> StoredTasks:
        """Return the stored tasks."""
        return self._read_and_decode("tasks.json", unpack_tasks) or StoredTasks()

    def write_tasks(self, data: bytes) -> None:
        """Store the tasks, encoded by `pack_tasks`."""
        write_file(self.path / "tasks.json", data)

    def read_boot_id(self) -> str:
        """Return the kernel's boot id, which changes with every boot of the host."""
        return _BOOT_ID_PATH.read_text(encoding="ascii").strip()

    def _read_identity(self) -> Identity | None:
        """Return the node's identity, from its configuration if its own file is broken.

        Raises:
            FailedPrecondition: Neither can be read. With a new identity it would be a new node.
        """
        data = read_file(self.path / "identity.json")
        if data is None:
            return None
        try:
            return unpack_identity(data)
        except FailedPrecondition as error:
            config = self.read_config()
            if config is None:
                raise
            self._quarantine_file("identity.json", error)
            return Identity(config.record.node_id, 0, config.record.cluster_id)

    def _read_and_decode[Value](self, name: str, unpack: Callable[[bytes], Value]) -> Value | None:
        data = None
        try:
            data = read_file(self.path / name)
            return None if data is None else unpack(data)
        except FailedPrecondition as error:
            if data is None and name not in _REPLACEABLE_FILES:
                raise
            self._quarantine_file(name, error)
            return None

    def _quarantine_file(self, name: str, error: FailedPrecondition) -> None:
        path = self.path / name
        quarantined = path.with_name(f"{name}.unreadable")
        with contextlib.suppress(OSError):  # the next write replaces it in any case
            os.replace(path, quarantined)
        self._decode_errors.append(f"{path}: {error.message}; renamed to {quarantined.name}")


def has_unadmitted_node_id(directory: Path) -> bool:
    """Return whether the node was removed, and has not yet been admitted under its new id.

    The daemon may be running, so a broken file is left for it to handle.
    """
    identity, config = read_file(directory / "identity.json"), read_file(directory / "config.json")
    if identity is None or config is None:
        return False
    try:
        return unpack_identity(identity).node_id != unpack_config(config).record.node_id
    except FailedPrecondition:
        return False


def load_or_create_node_id(directory: Path, unix_s: float) -> NodeId:
    """Return this host's node id, generating one if it has none yet.

    This also works while the daemon is running.

    Raises:
        DrayError: The directory cannot be read or written.
    """
    data = read_file(directory / "identity.json")
    if data is not None:
        return unpack_identity(data).node_id
    disk = DataDirectory(directory)
    try:
        return disk.open(RandomIds(secrets.randbits).new, unix_s).node_id
    finally:
        disk.close()
