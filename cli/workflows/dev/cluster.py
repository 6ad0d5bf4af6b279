"""Defines the processes of the `dray dev` cluster and starts them in order."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.bundle.running import list_bundled_etcd
from dray.client import Client, ClientLimits
from dray.clock import SystemClock
from dray.cluster.ports import API_PORT, GOSSIP_PORT, SCHEDULER_METRICS_PORT
from dray.errors import DrayError, FailedPrecondition
from dray.host.store.database import database_file, read_cluster_version
from dray.host.store.program import choose_etcd_minor, find_etcd_command
from dray.host.supervision.daemons import Program
from dray.host.supervision.processes import DRAY, try_lock_file
from dray.host.supervision.supervisor import RESTART_BACKOFF, ProcessSupervisor
from dray.model import NodeCondition
from dray.names import dns_label
from dray.utils.backoff import Backoff
from dray.utils.polling import poll
from dray.utils.processes import start_process
from dray.utils.programs import PIPE, STDOUT

LOOPBACK_HOST: Final = "127.0.0.1"
CONNECT_TIMEOUT_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.1
INIT_TIMEOUT_S: Final = 30.0
STOP_TIMEOUT_S: Final = 20.0  # from SIGTERM to SIGKILL
FATAL_EXITS_PER_MINUTE: Final = 5
ETCD_QUOTA_BYTES: Final = 2 * 1024**3
SCHEDULER_CALL_TIMEOUT_S: Final = 2.0  # for one call to a starting scheduler
_CLIENT_TIMEOUTS: Final = ClientLimits(
    call_s=SCHEDULER_CALL_TIMEOUT_S,
    attempt_s=SCHEDULER_CALL_TIMEOUT_S,
    unreachable_s=SCHEDULER_CALL_TIMEOUT_S,
)


@dataclass(frozen=True, slots=True)
class DevSettings:
    """The data directory and ports of a single-node development cluster.

    Attributes:
        data_directory: The directory for all its state.
        docker_host: The Docker Engine's socket, "unix:///…".
        api_port: The scheduler's API port.
        etcd_port: etcd's client port; the next one is its peer port.
        metrics_port: The scheduler's metrics port; the next one is the node's.
    """

    data_directory: Path
    docker_host: str
    node_name: str
    api_port: int = API_PORT
    etcd_port: int = 7410
    gossip_port: int = GOSSIP_PORT
    metrics_port: int = SCHEDULER_METRICS_PORT

    @property
    def etcd_url(self) -> str:
        """Where the scheduler finds etcd."""
        return f"http://{LOOPBACK_HOST}:{self.etcd_port}"

    @property
    def api_address(self) -> HostPort:
        """Where users find the scheduler."""
        return HostPort(LOOPBACK_HOST, self.api_port)


class DevCluster:
    """etcd, one scheduler and one node of this host: the same programs as in any cluster."""

    def __init__(self, settings: DevSettings, report: Callable[[str], None]) -> None:
        """Prepare the cluster without starting it; `report` receives progress messages."""
        self._settings = settings
        self._report = report
        self._log_directory = settings.data_directory / "log"

    @contextlib.asynccontextmanager
    async def run_daemons(self) -> AsyncIterator[ProcessSupervisor]:
        """Start all processes in order, and stop them when the block exits.

        Containers keep running: the node daemon leaves them, and the next one adopts them.

        Raises:
            FailedPrecondition: Something is missing on this host, or did not come up; the message
                says what and why. Nothing runs any more.
        """
        etcd = await asyncio.to_thread(self._find_etcd_command)
        lock = await asyncio.to_thread(self._check_host_and_lock)
        programs = (self._etcd_program(etcd), self._scheduler_program(), self._node_program())
        supervisor = create_supervisor(programs, self._log_directory, self._report)
        try:
            await self._wait_for_free_ports()
            for program in programs:
                took_s = await supervisor.start_and_wait_until_ready(program.name)
                self._report(f"{program.name:<10} ready in {took_s:.1f} s")
                if program.name == "etcd":
                    await self._run_dray_init(supervisor)
            yield supervisor
        finally:
            await supervisor.stop_all()
            os.close(lock)

    def _find_etcd_command(self) -> tuple[str, ...]:
        """Return the command of etcd; of a bundle's, the version that wrote the existing data."""
        database, version = database_file(self._settings.data_directory / "etcd"), ""
        if list_bundled_etcd() and os.access(database, os.W_OK):
            version = read_cluster_version(database)
        return find_etcd_command(choose_etcd_minor(version))

    def _check_host_and_lock(self) -> int:
        """Check the prerequisites, create the directories and take the lock."""
        socket = Path(self._settings.docker_host.removeprefix("unix://"))
        if not socket.is_socket():
            raise FailedPrecondition(
                f"no Docker Engine listens at {socket}",
                hint="start it, or name its socket with --docker-host unix:///PATH",
            )
        self._log_directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        return _lock_data_directory(self._settings.data_directory)

    async def _wait_for_free_ports(self) -> None:
        """Wait until leftovers of a killed `dray dev` free the ports; they would look ready."""
        settings = self._settings
        ports = (settings.etcd_port, settings.etcd_port + 1, settings.api_port)
        for port in (*ports, settings.metrics_port, settings.metrics_port + 1):
            async for _ in poll(SystemClock(), POLL_INTERVAL_S, STOP_TIMEOUT_S):
                if not await _create_port_probe(port)():
                    break
            else:
                raise FailedPrecondition(
                    f"port {port} of this host is in use", hint="is another `dray dev` running?"
                )

    async def _run_dray_init(self, supervisor: ProcessSupervisor) -> None:
        """Run `dray init`, which does nothing if an earlier run created the cluster."""
        command = (*DRAY, "init", "--if-absent", "--etcd", self._settings.etcd_url)
        process = await start_process(command, stdout=PIPE, stderr=STDOUT)
        idle_timeout = supervisor.create_idle_timeout(INIT_TIMEOUT_S, process.pid)
        finished = asyncio.create_task(process.communicate())
        while not (await asyncio.wait({finished}, timeout=POLL_INTERVAL_S))[0]:
            if await idle_timeout.has_expired():
                process.kill()
                await finished
                raise FailedPrecondition(
                    f"`dray init` could not reach etcd for {INIT_TIMEOUT_S:.0f} s"
                )
        output, _ = await finished
        if process.returncode:
            raise FailedPrecondition(f"`dray init` failed: {output.decode().strip()}")

    def _etcd_program(self, etcd: tuple[str, ...]) -> Program:
        settings = self._settings
        peer = f"http://{LOOPBACK_HOST}:{settings.etcd_port + 1}"
        flags = {
            "name": "dev",
            "data-dir": settings.data_directory / "etcd",
            "listen-client-urls": settings.etcd_url,
            "advertise-client-urls": settings.etcd_url,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": f"dev={peer}",
            "quota-backend-bytes": ETCD_QUOTA_BYTES,
            "log-level": "warn",
        }
        command = (*etcd, *(f"--{name}={value}" for name, value in flags.items()))
        return _create_program("etcd", command, _create_port_probe(settings.etcd_port))

    def _scheduler_program(self) -> Program:
        settings = self._settings
        command = (
            *(*DRAY, "scheduler", "run"),
            *("--etcd", settings.etcd_url),
            *("--listen", str(settings.api_address), "--advertise", str(settings.api_address)),
            *("--metrics-listen", f"{LOOPBACK_HOST}:{settings.metrics_port}"),
            *("--data", str(settings.data_directory / "scheduler")),
        )
        return _create_program("scheduler", command, self._has_leader)

    def _node_program(self) -> Program:
        settings = self._settings
        command = (
            *(*DRAY, "node", "run"),
            *("--scheduler", str(settings.api_address), "--name", settings.node_name),
            *("--advertise", LOOPBACK_HOST, "--gossip-port", str(settings.gossip_port)),
            *("--metrics-listen", f"{LOOPBACK_HOST}:{settings.metrics_port + 1}"),
            *("--docker-host", settings.docker_host),
            *("--data", str(settings.data_directory / "node")),
        )
        return _create_program("node", command, self._has_ready_node)

    async def _has_leader(self) -> bool:
        async with Client([self._settings.api_address], limits=_CLIENT_TIMEOUTS) as client:
            with contextlib.suppress(DrayError):  # still starting; the caller polls
                return (await client.get_status()).leader is not None
        return False

    async def _has_ready_node(self) -> bool:
        async with Client([self._settings.api_address], limits=_CLIENT_TIMEOUTS) as client:
            with contextlib.suppress(DrayError):  # still starting; the caller polls
                nodes = (await client.list_nodes()).nodes
                return any(node.condition is NodeCondition.READY for node in nodes)
        return False


def create_supervisor(
    programs: Sequence[Program],
    log_directory: Path,
    report: Callable[[str], None],
    restart_backoff: Backoff = RESTART_BACKOFF,
) -> ProcessSupervisor:
    """Return a supervisor that reports only problems, and gives up on a crash loop."""
    return ProcessSupervisor(
        programs,
        log_directory,
        report,
        random.Random(),
        restart_backoff,
        fatal_exits_per_minute=FATAL_EXITS_PER_MINUTE,
        report_starts_and_stops=False,
    )


def _create_program(
    name: str, command: tuple[str, ...], readiness_probe: Callable[[], Awaitable[bool]]
) -> Program:
    return Program(name, command, stop_timeout_s=STOP_TIMEOUT_S, readiness_probe=readiness_probe)


def _lock_data_directory(data: Path) -> int:
    """Lock the data directory, which two clusters would corrupt; return the descriptor."""
    lock = try_lock_file(data / "lock")
    if lock is None:
        raise FailedPrecondition(
            f"another `dray dev` uses {data}", hint="stop it: only one can run on a host"
        )
    return lock


def _create_port_probe(port: int) -> Callable[[], Awaitable[bool]]:
    async def is_ready() -> bool:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(LOOPBACK_HOST, port)
        except OSError, TimeoutError:  # still starting; the caller polls
            return False
        writer.close()
        return True

    return is_ready


def node_name_from_hostname(hostname: str) -> str:
    """Return a host's host name as the name of a node, which is a DNS label."""
    return dns_label(re.sub(r"\..*", "", hostname)) or "dev"
