"""Renews the node's certificates, stops a clone, and rejoins when the cluster switches to mTLS."""

from __future__ import annotations

import asyncio
import shutil
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from dray.clock import sleep_in_step
from dray.cluster.node_messages import Rejoin
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition
from dray.node.agent.core.identity import NodeConfig
from dray.node.certificate.files import CertificateStore
from dray.node.certificate.renewal import CertificateRenewer, SchedulerCertificateClient
from dray.node.daemon.host import Host
from dray.node.daemon.node import FAULT_POLL_INTERVAL_S, Feature, Node
from dray.node.features.identity.clones import CLONE_HINT, CloneDetector, HostRecord, describe_clone
from dray.node.features.identity.login import keep_login
from dray.node.session.channels import query_original_host
from dray.node.system.signals import ChangeSignal
from dray.utils.atomic_files import write_file
from dray.utils.programs import run_program, start_program

JOIN_TIMEOUT: Final = "10m"  # for the scheduler there: a large cluster is copied first
START_TIMEOUT_S: Final = 30.0
_SYSTEMD_RUNTIME_DIRECTORY: Final = Path("/run/systemd/system")


def declare_identity(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    loops: dict[str, Callable[[], Awaitable[None]]] = {"clones": partial(_stop_if_clone, node)}
    config_changed = ChangeSignal()
    if (certificate := node.session.settings.certificate) is not None:
        loops["certificate"] = _make_renewer(node, certificate).run
        loops["login"] = partial(keep_login, node, certificate, config_changed)

    async def notify(_: NodeConfig) -> None:
        config_changed.notify()

    start_join = partial(rejoin, run_dir=node.settings.run_dir, log=node.log)
    return Feature(loops=loops, messages={Rejoin: start_join}, apply_config=notify)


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


# ---- rejoin --------------------------------------------------------------------------------------
# Rejoins this node to its cluster after the cluster has switched to mTLS certificates. It runs
# `dray join`, which restarts this daemon. So the command runs outside the daemon: under systemd as
# its own unit, because stopping a unit kills everything in it.


def build_join_command(message: Rejoin, token: Path, *, has_systemd: bool) -> tuple[str, ...]:
    """Return the join command; it reads the token from a file, never from an argument."""
    join = (
        *(sys.executable, "-P", "-m", "dray.cli", "join", str(message.scheduler), "--token", "-"),
        *("--wait", JOIN_TIMEOUT, *(("--manager",) if message.is_manager else ())),
    )
    if not has_systemd:
        return join
    # `exec`: once it returns, the file is open and can go.
    unit = ("--quiet", "--collect", "--service-type=exec", "--description=dray join")
    return ("systemd-run", *unit, f"--property=StandardInput=file:{token}", *join)


async def rejoin(message: Rejoin, *, run_dir: Path, log: Logger) -> None:
    """Start the join, and log whether that worked."""
    try:
        await asyncio.to_thread(_start_join, message, run_dir / "join.token")
    except (OSError, DrayError) as error:
        log.error("this node cannot rejoin its cluster", error=str(error))
    else:
        log.info("the cluster now uses certificates: rejoining it", address=str(message.scheduler))


def _start_join(message: Rejoin, token: Path) -> None:
    has_systemd = _SYSTEMD_RUNTIME_DIRECTORY.is_dir() and shutil.which("systemd-run") is not None
    argv = build_join_command(message, token, has_systemd=has_systemd)
    token.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(token, f"{message.token}\n".encode(), is_lasting=False)
    try:
        if has_systemd:
            run_program(argv, timeout_s=START_TIMEOUT_S, stdout=None, stderr=None, check=True)
        else:
            with token.open("rb") as token_file:
                start_program(argv, stdin=token_file, start_new_session=True)
    finally:
        token.unlink()
