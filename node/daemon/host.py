"""Holds the components that exist before the node has joined a cluster, and joins it."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from dray import __version__
from dray.clock import Clock
from dray.daemon.log import Logger
from dray.model import ContentRef, NodeInfo, Platform
from dray.names import TaskId
from dray.node.agent.agent import Agent, AgentDependencies, AgentSettings
from dray.node.agent.core.identity import Identity, NodeConfig
from dray.node.agent.core.task import TaskState
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.logs.core import LogRetention
from dray.node.agent.null_adapters import NullDiscovery, SingleDockerNetwork
from dray.node.agent.tasks.contents import Content, ContentFileStore, ContentSource
from dray.node.agent.tasks.docker_sockets import DockerSockets
from dray.node.agent.tasks.images import PeerImageFetcher
from dray.node.agent.tasks.task_steps import VolumePreparer
from dray.node.agent.tasks.write_leases import NullFence
from dray.node.dns.service import NodeDns
from dray.node.fence.fence import Fence
from dray.node.guard.guard import Guard
from dray.node.interfaces import Discovery, NodeNetwork
from dray.node.network.linux.socket_probe import SocketProbe
from dray.node.resources.gpus import NvidiaGpus
from dray.node.resources.memory_kills import MemoryKills
from dray.node.resources.monitor import HostMonitor
from dray.node.runtime.interface import Runtime
from dray.node.session import early_renewal
from dray.node.session.reports import StatusReporter
from dray.node.session.stream import Session, SessionDependencies, SessionSettings
from dray.node.settings import NodeSettings
from dray.node.system.faults import FaultRegistry
from dray.node.volumes.directories import fetch_userns_offset
from dray.node.volumes.journals.keeper import JournalKeeper
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.local.mirrors import Mirrors
from dray.node.volumes.pool.pool import Pool


@dataclass(frozen=True, slots=True)
class Host:
    """The components that do not depend on a cluster."""

    settings: NodeSettings
    disk: DataDirectory
    runtime: Runtime
    pool: Pool
    faults: FaultRegistry
    clock: Clock
    rng: random.Random
    log: Logger
    session_settings: SessionSettings
    memory_kills: MemoryKills


async def join_cluster(host: Host, identity: Identity) -> tuple[Identity, NodeConfig]:
    """Register the node with the leader; return its identity and configuration."""
    host.log.info("joining a cluster", node=host.settings.name, node_id=identity.node_id)
    monitor = make_host_monitor(host, dict, dict)
    await monitor.take_first_readings()
    discovery = NullDiscovery()
    agent = make_agent(host, identity, SingleDockerNetwork(), discovery, _NullContentSource())
    reporter = StatusReporter(agent, discovery, host.runtime, monitor, host.faults, host.clock)
    describe = partial(make_node_info, host.settings, identity, monitor)
    parts = SessionDependencies(
        host.disk, agent, discovery, reporter, host.faults, host.clock, host.rng, host.log, describe
    )
    session = Session(host.session_settings, parts, identity, None)
    await session.join_cluster()
    assert session.config is not None
    return session.identity, session.config


class _NullContentSource:
    """The `ContentSource` of a node that has not joined."""

    async def fetch(self, project: str, ref: ContentRef) -> Content:
        """Never called: such a node runs no tasks."""
        raise AssertionError((project, ref))


def make_agent(
    host: Host,
    identity: Identity,
    network: NodeNetwork,
    discovery: Discovery,
    source: ContentSource,
    peer: PeerImageFetcher | None = None,
    dns: NodeDns | None = None,
    fence: Fence | None = None,
    prepare_volumes: VolumePreparer | None = None,
    directories: LocalDirectories | None = None,
    journals: JournalKeeper | None = None,
    mirrors: Mirrors | None = None,
) -> Agent:
    """Build the agent; one that only joins does without the optional parts."""
    settings = host.settings
    run_dir, offset = (
        settings.run_dir / identity.node_id,
        partial(fetch_userns_offset, host.runtime),
    )
    contents = ContentFileStore(source, settings.data_dir, run_dir, offset)
    parts = AgentDependencies(
        host.disk,
        host.runtime,
        network,
        discovery,
        contents,
        host.clock,
        host.log,
        docker_sockets=DockerSockets(settings.engine_socket, settings.run_dir),
        singleton_guard=Guard(early_renewal.get_directory(settings)),
        fetch_peer_image=peer,
        wait_for_dns=None if dns is None else dns.wait_for_handover,
        fence=fence or NullFence(),
        prepare_volumes=prepare_volumes,
        directories=directories,
        journals=journals,
        mirrors=mirrors,
        has_stalled=host.faults.has_stalled,
        memory_kills=host.memory_kills,
        port_probe=SocketProbe(),
    )
    retention = LogRetention(settings.log_retention_s, settings.log_archive_size)
    return Agent(
        AgentSettings(
            identity.node_id, settings.name, settings.advertise, settings.restart_wait_s, retention
        ),
        parts,
    )


def make_host_monitor(
    host: Host,
    containers: Callable[[], Mapping[TaskId, str]],
    states: Callable[[], Mapping[TaskId, TaskState]],
) -> HostMonitor:
    """Build the monitor of the host and of these tasks."""
    settings = host.settings
    return HostMonitor(
        host.runtime,
        containers,
        host.faults,
        host.clock,
        settings.data_dir,
        (settings.reserve_cpu_millis, settings.reserve_memory),
        gpus=NvidiaGpus(),
        slots=lambda: {task_id: state.slot for task_id, state in states().items()},
        log=host.log,
        memory_kills=host.memory_kills,
        find_returnable=host.pool.find_last_returnable,
    )


def make_node_info(
    settings: NodeSettings, identity: Identity, monitor: HostMonitor, life: int
) -> NodeInfo:
    """Describe the node for a Hello."""
    engine = monitor.engine_info
    platform = Platform(engine.os, engine.architecture) if engine is not None else Platform()
    return NodeInfo(
        identity.node_id,
        settings.name,
        life,
        monitor.boot_id,
        __version__,
        settings.advertise,
        settings.gossip_port,
        platform,
        "" if engine is None else engine.version,
        monitor.capacity(),
        settings.labels,
        engine_labels=() if engine is None else engine.labels,
    )
