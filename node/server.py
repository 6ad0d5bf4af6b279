"""Lists the node daemon's features, and runs their loops under a supervisor.

    disk ─▶ identity, boot number ─▶ (a new node joins) ─▶ clone check ─▶ components ─▶ loops

The supervisor restarts a loop that fails; no other loop depends on the state that is lost then.
"""

from __future__ import annotations

import asyncio
import math
import random
import secrets
from functools import partial
from pathlib import Path

from dray.clock import SystemClock
from dray.cluster.etcd_directories import OWN_FOLDER
from dray.daemon.log import Logger
from dray.daemon.tasks import SHUTDOWN_GRACE_PERIOD_S
from dray.machine.upgrade_job import UpgradeJob
from dray.names import RandomIds
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.certificate.files import CertificateStore
from dray.node.daemon.host import Host, join_cluster
from dray.node.daemon.node import Node
from dray.node.daemon.shutdown import shut_down
from dray.node.features.builds.feature import declare_builds
from dray.node.features.containers.feature import declare_containers
from dray.node.features.directories.feature import declare_directories
from dray.node.features.floating.feature import declare_floating
from dray.node.features.guests.feature import declare_guests
from dray.node.features.identity.feature import declare_identity, make_clone_detector
from dray.node.features.images.feature import declare_images
from dray.node.features.ingress.entry import EntryState
from dray.node.features.ingress.feature import AccessLogTailer, declare_ingress
from dray.node.features.memory.feature import declare_memory
from dray.node.features.monitoring.feature import declare_monitoring
from dray.node.features.networking.feature import declare_networking
from dray.node.features.reboots.feature import declare_reboots
from dray.node.features.support.feature import declare_support
from dray.node.features.takeovers.feature import declare_takeovers
from dray.node.features.upgrades.feature import NodeUpgrader, declare_upgrades
from dray.node.features.volumes.feature import declare_volumes
from dray.node.resources.memory_kills import KernelLog, MemoryKills
from dray.node.runtime.docker.pull import read_node_login
from dray.node.runtime.processes import read_default_pids_limit
from dray.node.session.stream import SessionSettings
from dray.node.settings import NodeSettings
from dray.node.system.faults import FaultRegistry
from dray.node.volumes.pool.pool import POOL_DIRECTORY, Pool
from dray.node.volumes.pool.runtime import PoolRuntime


class Server:
    """A node daemon."""

    def __init__(self, settings: NodeSettings, *, log: Logger) -> None:
        """Create the daemon; `run` starts it."""
        self._settings = settings
        self._log = log
        self._node: Node | None = None

    def stop_grace_s(self) -> float:
        """Return how long a clean stop may take: without a limit while containers are stopped."""
        if self._node is not None and self._node.is_stopping_containers:
            return math.inf
        return SHUTDOWN_GRACE_PERIOD_S + self._settings.drain_on_stop_s

    async def run(self) -> None:
        """Run until cancelled; containers keep running, unless the host shuts down.

        Raises:
            DrayError: It cannot go on; the message says what to do.
        """
        settings = self._settings
        clock = SystemClock()
        disk = DataDirectory(settings.data_dir)
        ids = RandomIds(secrets.randbits)
        identity = await asyncio.to_thread(disk.open, ids.new, clock.unix_s())
        files = settings.tls_files
        certificate = (
            await asyncio.to_thread(CertificateStore, files) if files is not None else None
        )
        pool = Pool(
            settings.data_dir / POOL_DIRECTORY, settings.pool, settings.pool_size, self._log
        )
        pids = await asyncio.to_thread(read_default_pids_limit)
        runtime = PoolRuntime(
            settings.engine_socket,
            pool,
            own_login=read_node_login,
            default_pids=pids,
            reaches_registries=True,
        )
        host = Host(
            settings,
            disk,
            runtime,
            pool,
            FaultRegistry(clock, self._log),
            clock,
            random.Random(secrets.randbits(64)),
            self._log,
            SessionSettings(settings.scheduler, certificate, settings.insecure, Path(OWN_FOLDER)),
            MemoryKills(clock, KernelLog().read_new_kills),
        )
        try:
            await runtime.host_paths.protect_disks()  # before any container is stopped
            config = await asyncio.to_thread(disk.read_config)
            if config is None or identity.cluster_id is None:
                identity, config = await join_cluster(host, identity)
            clone_detector = await make_clone_detector(host, config)
            await clone_detector.wait_until_admitted()
            self._node = Node(host, identity, config)
            await _run_features(self._node)
        finally:
            await runtime.close()
            await asyncio.to_thread(disk.close)


async def _run_features(node: Node) -> None:
    requests = AccessLogTailer(node.settings.run_dir, node.gossip.view, node.clock)
    upgrader = NodeUpgrader(UpgradeJob(), node.settings.data_dir, node.clock, node.log)
    entry = EntryState(node)
    features = (
        declare_identity(node),
        declare_volumes(node),
        declare_directories(node),
        declare_networking(node),
        declare_guests(node),
        declare_ingress(node, requests),
        entry.declare(),
        declare_floating(node, entry.is_serving),
        declare_monitoring(node, requests.route_counts),
        declare_memory(node),
        declare_containers(node),
        declare_images(),
        declare_builds(node),
        declare_reboots(),
        declare_support(),
        declare_takeovers(node),
        declare_upgrades(node, upgrader),
    )
    await node.run(features, partial(shut_down, node, upgrader.is_switching, entry.withdraw))
