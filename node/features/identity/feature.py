"""Renews the node's certificate, stops a clone, and rejoins when the cluster switches to mTLS."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from dray.clock import sleep_in_step
from dray.cluster.node_messages import Rejoin
from dray.errors import FailedPrecondition
from dray.node.agent.core.identity import NodeConfig
from dray.node.certificate.files import CertificateStore
from dray.node.certificate.renewal import CertificateRenewer
from dray.node.certificate.scheduler_client import SchedulerCertificateClient
from dray.node.daemon.host import Host
from dray.node.daemon.node import FAULT_POLL_INTERVAL_S, Feature, Node
from dray.node.features.identity.clones import CLONE_HINT, CloneDetector, HostRecord, describe_clone
from dray.node.features.identity.rejoin import rejoin
from dray.node.session.channels import query_original_host


def declare_identity(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    loops: dict[str, Callable[[], Awaitable[None]]] = {"clones": partial(_stop_if_clone, node)}
    if (certificate := node.session.settings.certificate) is not None:
        loops["certificate"] = _make_renewer(node, certificate).run
    start_join = partial(rejoin, run_dir=node.settings.run_dir, log=node.log)
    return Feature(loops=loops, messages={Rejoin: start_join})


def _make_renewer(node: Node, certificate: CertificateStore) -> CertificateRenewer:
    return CertificateRenewer(
        certificate,
        SchedulerCertificateClient(
            certificate.files, node.session.list_scheduler_addresses, node.host.rng
        ),
        is_connected=lambda: node.session.connection is not None,
        authorities=lambda: node.session.trusted_ca_ids,
        reconnect=node.session.reconnect,
        faults=node.host.faults,
        clock=node.clock,
        rng=node.host.rng,
        log=node.log,
    )


async def make_clone_detector(host: Host, config: NodeConfig) -> CloneDetector:
    """Return the check of whether this host is a copy of another one."""
    boot_id = await asyncio.to_thread(host.disk.read_boot_id)
    settings, record = host.settings, config.record

    async def ask_leader() -> str | None:
        return await query_original_host(
            tuple(dict.fromkeys((*settings.scheduler, *config.schedulers))),
            await host.session_settings.read_tls(),
            insecure=settings.insecure,
            cluster_id=record.cluster_id,
            node_id=record.node_id,
            boot_id=boot_id,
        )

    this_host = HostRecord(boot_id, settings.advertise)
    return CloneDetector(
        settings.data_dir,
        record.name,
        this_host,
        settings.gossip_port,
        ask_leader,
        host.clock,
        host.log,
    )


async def _stop_if_clone(node: Node) -> None:
    """Stop all tasks and the daemon if this host turns out to be a clone of a running node.

    Raises:
        FailedPrecondition: It is a clone; the next start of the daemon stays idle.
    """
    original = ""
    while not original:
        await sleep_in_step(node.clock, FAULT_POLL_INTERVAL_S)
        if node.session.is_node_id_in_use:
            detector = await make_clone_detector(node.host, node.config)
            original = await detector.confirm_clone()
    await node.session.stop_all_tasks()
    tasks = node.agent.tasks
    while not all(state.has_attempt_ended for state in tasks.states.values()):
        await tasks.changed.wait(tasks.changed.version)
    raise FailedPrecondition(describe_clone(node.config.record.name, original), hint=CLONE_HINT)
