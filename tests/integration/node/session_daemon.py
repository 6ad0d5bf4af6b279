"""Runs a node's session against a leader."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.model import NodeCapacity, NodeInfo, NodeUsage, Platform, TaskUsage
from dray.names import id_text
from dray.node.agent.agent import Agent, AgentDependencies, AgentSettings
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.null_adapters import NullDiscovery, SingleDockerNetwork
from dray.node.agent.tasks.contents import ContentFileStore
from dray.node.certificate.files import CertificateStore
from dray.node.features.containers.feature import _serve_logs
from dray.node.features.images.feature import declare_images
from dray.node.features.volumes.feature import _serve_copy_to
from dray.node.session.relays import RelayServer
from dray.node.session.reports import StatusReporter
from dray.node.session.stream import Session, SessionDependencies, SessionSettings
from dray.node.system.faults import FaultRegistry
from dray.node.transfer.transport import Transport
from tests.support.builders import CLUSTER_ID
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

CAPACITY = NodeCapacity(2000, 1024**3)


class Figures:
    """Measures nothing."""

    def capacity(self) -> NodeCapacity:
        """Return what the machine has."""
        return CAPACITY

    def node_usage(self) -> NodeUsage:
        """Return what the machine uses."""
        return NodeUsage(memory_bytes=77)

    def task_usages(self) -> tuple[TaskUsage, ...]:
        """Return nothing."""
        return ()


@dataclass
class Daemon:
    """A node with its session, on the fake engine."""

    session: Session
    agent: Agent
    faults: FaultRegistry


@contextlib.asynccontextmanager
async def daemon(
    folder: Path,
    engine: FakeEngine,
    addresses: tuple[HostPort, ...],
    discovery: NullDiscovery | None = None,
    clock: SystemClock | None = None,
    certificate: CertificateStore | None = None,
) -> AsyncIterator[Daemon]:
    """Run a node's agent and session; its end says goodbye."""
    disk, clock, log = DataDirectory(folder), clock or SystemClock(), get_logger("node")
    identity = await asyncio.to_thread(disk.open, lambda: id_text(b"n" * 16), clock.unix_s())
    config = await asyncio.to_thread(disk.read_config)
    runtime, faults = FakeRuntime(engine), FaultRegistry(clock, log)
    discovery = discovery or NullDiscovery()
    leader = SimpleNamespace(fetch=lambda project, ref: session.fetch(project, ref))
    contents = ContentFileStore(leader, folder, folder / "run")
    agent = Agent(
        AgentSettings(identity.node_id, "n1", "127.0.0.1"),
        AgentDependencies(disk, runtime, SingleDockerNetwork(), discovery, contents, clock, log),
    )
    await agent.load_stored_state()

    def info(life: int) -> NodeInfo:
        return NodeInfo(
            identity.node_id, "n1", life, "boot", "0.1.0", "127.0.0.1", 7401, Platform(), "24",
            CAPACITY,
        )  # fmt: skip

    settings = SessionSettings(addresses, certificate)
    transport = Transport("127.0.0.1", clock)
    relays = RelayServer(settings, replace(identity, cluster_id=CLUSTER_ID), transport, clock, log)
    node = SimpleNamespace(agent=agent, runtime=runtime)
    handlers = {**declare_images().relays, "copy_to": _serve_copy_to}
    handlers["logs"] = _serve_logs
    relays.handlers = {purpose: partial(serve, node) for purpose, serve in handlers.items()}
    parts = SessionDependencies(
        disk,
        agent,
        discovery,
        StatusReporter(agent, discovery, runtime, Figures(), faults, clock),
        faults,
        clock,
        random.Random(1),
        log,
        info,
        open_relay=relays.open,
    )
    session = Session(settings, parts, identity, config)
    tasks = [asyncio.create_task(each.run()) for each in (session, agent, relays)]
    try:
        yield Daemon(session, agent, faults)
    finally:
        for task in tasks:
            task.cancel()
            await asyncio.wait({task})
        await runtime.close()
        await asyncio.to_thread(disk.close)
