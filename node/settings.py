"""Defines the node daemon's settings, which come from flags, the environment or a file."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from dray.addresses import HostPort, is_ip
from dray.cluster.ports import GOSSIP_PORT, NODE_METRICS_PORT
from dray.daemon.setting_types import (
    ADDRESS,
    ADDRESS_AND_PORT,
    ADDRESSES_AND_PORTS,
    DIRECTORY,
    DURATION_S,
    INTEGER,
    LABELS,
    PATH,
    SIZE_BYTES,
    SWITCH,
    SettingType,
    parse_string,
)
from dray.daemon.settings import DaemonSettings, SettingsConflict, declare
from dray.errors import InvalidRequest
from dray.model import StringMap
from dray.names import check_label


def _parse_docker_host(value: object) -> str:
    text = parse_string(value)
    if not re.fullmatch("unix:///.+", text):
        raise InvalidRequest("must be unix:// and the absolute path of a socket")
    return text


@dataclass(frozen=True, kw_only=True)
class NodeSettings(DaemonSettings):
    """Run the node daemon: it runs the containers that are assigned to this node."""

    program: ClassVar[str] = "node"

    scheduler: tuple[HostPort, ...] = declare(
        ADDRESSES_AND_PORTS,
        description="Schedulers to contact. Name all of them: if the only one given is down, this "
        "node cannot join.",
    )
    name: str = declare(
        SettingType(lambda value: check_label(parse_string(value), "node")),
        description="Name of this node, a DNS label, unique in the cluster.",
    )
    advertise: str = declare(
        ADDRESS,
        description="IP address at which other nodes reach this one, for gossip and containers. "
        "A worker behind NAT has a mesh address, which `dray join` chooses.",
    )
    data_dir: Path = declare(
        DIRECTORY,
        Path("/var/lib/dray/node"),
        flag="--data",
        description="Directory for persistent state: identity, assignment, gossip key. "
        "If it is lost, this host becomes a new node.",
    )
    labels: StringMap = declare(
        LABELS,
        (),
        flag="--label",
        description="Label for placement, K=V; repeat the flag for more. At most 100.",
    )
    docker_host: str = declare(
        SettingType(_parse_docker_host),
        "unix:///run/docker.sock",
        description="Socket of the Docker Engine that runs the containers, on this host.",
    )
    gossip_port: int = declare(
        INTEGER,
        GOSSIP_PORT,
        at_least=1,
        at_most=65_535,
        description="UDP and TCP port of gossip, on the advertised address; the same on all nodes. "
        "Open it between nodes, and to no other hosts.",
    )
    restart_wait_s: float = declare(
        DURATION_S,
        10.0,
        at_least=0.0,
        at_most=600.0,
        description="How long the daemon waits for a leader when the daemon starts. After this "
        "time, it starts the tasks that are recorded on its disk. Danger: with a shorter time it "
        "may start tasks that run elsewhere by now.",
    )
    run_dir: Path = declare(
        PATH,
        Path("/run/dray"),
        description="Directory for secrets, in memory, so that they are never written to a disk. "
        "Danger: in a directory on a disk they remain there after a power cut.",
    )
    reserve_cpu_millis: int | None = declare(
        INTEGER,
        None,
        at_least=0,
        at_most=1_000_000,
        description="Thousandths of a CPU that tasks never get; by default 2 % of the host. With "
        "less, tasks can slow down the daemon and Docker.",
    )
    reserve_memory: int | None = declare(
        SIZE_BYTES,
        None,
        at_least=0,
        description="Memory that tasks never get, such as 512MiB; by default 5 % of the host. "
        "With less, the daemon and Docker can run out of memory.",
    )
    pool: Path | None = declare(
        DIRECTORY,
        None,
        description="Directory on btrfs for replicated volumes; by default they are in a file in "
        "the data directory. Do not change it while the node has replicated volumes.",
    )
    pool_size: int | None = declare(
        SIZE_BYTES,
        None,
        at_least=0,
        description="Maximum size of the file that holds replicated volumes, such as 50GiB. By "
        "default, the file can grow until only 4 GiB of the disk are free, or a tenth of the disk "
        "if the disk is small.",
    )
    transfer_rate: int | None = declare(
        SIZE_BYTES,
        None,
        at_least=1024**2,
        description="Bytes per second that this node sends to other nodes for replicas, volume "
        "moves, backups and images together, such as 50MiB; at least 1MiB. By default unlimited.",
    )
    log_retention_s: float = declare(
        DURATION_S,
        7 * 86_400.0,
        at_least=0.0,
        description="How long the logs of removed containers are kept, such as 720h. With 0, only "
        "the output of each job's last 20 containers is kept.",
    )
    log_archive_size: int = declare(
        SIZE_BYTES,
        1024**3,
        at_least=16 * 1024**2,
        description="Disk space for the compressed logs of removed containers, such as 5GiB; at "
        "least 16MiB. Less is used while the disk is nearly full.",
    )
    build_timeout_s: float = declare(
        DURATION_S,
        1_800.0,
        at_least=1.0,
        description="How long the builds of one commit of a sync may take on this node.",
    )
    build_memory: int | None = declare(
        SIZE_BYTES,
        None,
        at_least=16 * 1024**2,
        description="Memory that a sync's build may use, such as 2GiB; by default what the node "
        "can spare when the build starts. Danger: with more, containers can run out of memory.",
    )
    build_disk: int = declare(
        SIZE_BYTES,
        30 * 1024**3,
        at_least=16 * 1024**2,
        description="Disk space that a sync's build may take. A build also stops before the disk "
        "is full.",
    )
    build_cache_size: int = declare(
        SIZE_BYTES,
        10 * 1024**3,
        at_least=0,
        description="Size to which BuildKit's cache is trimmed after a sync's build.",
    )
    drain_on_stop_s: float = declare(
        DURATION_S,
        0.0,
        at_least=0.0,
        at_most=3_600.0,
        description="How long tasks get to move away when the daemon is stopped. 0 keeps them "
        "running for the next daemon; a longer time suits hosts that are switched "
        "off. Above 50 s, set TimeoutStopSec of the unit to 40 s more than this.",
    )
    shutdown_timeout_s: float = declare(
        DURATION_S,
        40.0,
        at_least=10.0,
        at_most=3_600.0,
        description="How long a shutdown of the host may take to hand over replicated volumes and "
        "stop all containers. Keep it below the time after which the hypervisor cuts the power. If "
        "a container's stop_grace_period is longer than this, the container still gets its whole "
        "grace period.",
    )
    filter_every_packet: bool = declare(
        SWITCH,
        False,
        description="Has no effect: every packet between containers passes this host's "
        "firewall. Accepted because unit files may name it.",
    )
    metrics_listen: HostPort = declare(
        ADDRESS_AND_PORT,
        HostPort("127.0.0.1", NODE_METRICS_PORT),
        description="Address where Prometheus reads metrics, without TLS. Metrics contain names of "
        "projects and services: restrict access to the port if it is not on loopback.",
    )

    @property
    def engine_socket(self) -> Path:
        """The path of the Docker Engine's socket."""
        return Path(self.docker_host.removeprefix("unix://"))

    def __post_init__(self) -> None:
        super().__post_init__()
        if not is_ip(self.advertise):
            raise SettingsConflict(("advertise",), f"{self.advertise!r} is not an IP address")
        if ipaddress.ip_address(self.advertise).is_unspecified:
            raise SettingsConflict(
                ("advertise",), f"other nodes cannot connect to {self.advertise}"
            )
