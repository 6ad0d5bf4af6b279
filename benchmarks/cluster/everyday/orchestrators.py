"""What runs containers on the hosts: dray, a Docker Swarm, or the engines alone.

Only one of them is there at a time. Each runs the same two services: `web` with many replicas, and
`one` with one, which prints an id that changes with each start. dray and the Swarm get the
same Compose file, which has no health check, no `update_config` and no placement rule.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from benchmarks.cluster import node_failover, replica_start_time
from benchmarks.node.containers.daemon_overhead import tree
from tests.e2e import cluster as e2e
from tests.lab import BUSYBOX, WEB, Host
from tests.lab.wait import wait_for

__all__ = [
    "MANAGERS",
    "REPLICAS",
    "Cluster",
    "Dray",
    "Engines",
    "Swarm",
    "Way",
    "containers",
]

MANAGERS: Final = 3
REPLICAS: Final = 10
LIMIT_S: Final = 120.0
ENGINE: Final = frozenset({"dockerd", "containerd"})
ONE: Final = (
    *("sh", "-c"),
    "cat /proc/sys/kernel/random/uuid > /www/index.html; httpd -p 80 -h /www; "
    "trap 'exit 0' TERM; sleep 100000 & wait",
)
# It passes at once. At one check a second, the checks alone would saturate two cores.
HEALTH_CHECK: Final = {"test": "true", "interval": "3s"}
# One replica every few seconds, so that both orchestrators do the same work in the same time.
PACED_UPDATE: Final = {"parallelism": 1, "delay": "3s", "order": "start-first"}
PROJECT: Final = "shop"

Place = tuple[Host, str]
"""A container: its host, and its id."""


class Way(Protocol):
    """One way to run the services.

    Attributes:
        hosts: All hosts.
        one: Name of `one` for its clients.
    """

    hosts: Sequence[Host]
    one: str

    def alone(self) -> contextlib.AbstractContextManager[None]:
        """Run on the hosts, with nothing else beside it."""
        ...

    def serve(self) -> None:
        """Start both services, and wait until they run."""
        ...

    def clear(self) -> None:
        """Take both services away."""
        ...

    def label(self, service: str) -> str:
        """Return the label of a service's containers."""
        ...

    def deploy(self, replicas: int) -> dict[str, float]:
        """Start so many replicas, and take them away; `started_s` is the time of the last start."""
        ...


class Cluster(Way, Protocol):
    """A way that makes one of many hosts.

    Attributes:
        web: Name of `web` for its clients.
        tasks: The name that its containers' addresses have.
    """

    web: str
    tasks: str

    def replace(self, *, is_paced: bool = False) -> None:
        """Replace all replicas of `web`; return when the update is reported done."""
        ...

    def leader(self) -> Host:
        """Return the host of the leader."""
        ...

    def revive(self, victim: Host) -> None:
        """Boot a host, and wait until all is whole."""
        ...

    def daemons(self, host: Host) -> dict[str, set[int]]:
        """Return the processes of a host that run while nothing happens; "" are its own."""
        ...


def containers(way: Way, service: str, hosts: Sequence[Host] = ()) -> list[Place]:
    """Return the running containers of a service; without `hosts`, on all."""
    return [
        (host, each["Id"])
        for host in hosts or way.hosts
        for each in host.docker.api.containers(filters={"label": way.label(service)}, quiet=True)
    ]


def build_compose(
    replicas: int, release: int = 0, *, has_health_check: bool = False, is_paced: bool = False
) -> str:
    """Return the Compose file; another `release` replaces the containers of `web`."""
    web = {
        "image": WEB.reference,
        "restart": "unless-stopped",
        "environment": {"RELEASE": f"{release} paced" if is_paced else str(release)},
        "deploy": {"replicas": replicas, **({"update_config": PACED_UPDATE} if is_paced else {})},
        **({"healthcheck": HEALTH_CHECK} if has_health_check else {}),
    }
    one = {"image": BUSYBOX.reference, "restart": "unless-stopped", "command": ONE}
    return json.dumps({"version": "3.8", "services": {"web": web, "one": one}})


def time_deployment(way: Dray | Swarm, replicas: int) -> dict[str, float]:
    """Deploy the file and remove it; return the time until the last replica of `web` started."""
    began_s = time.time()
    way.apply(build_compose(replicas))
    last_s = replica_start_time.last_start_s(way.hosts, replicas, {"label": way.label("web")})
    way.clear()
    return {"started_s": last_s - began_s}


def engine(host: Host) -> set[int]:
    """Return the processes of a host's engine, without those of containers."""
    return {pid for pid in host.own_processes() if _told(pid, "comm").strip() in ENGINE}


def find_detached_helpers(host: Host) -> set[int]:
    """Return the DNS server and wireguard-go, which outlive the daemon and are not its children."""
    return {
        pid
        for pid in host.lab.cgroups.processes(host.name, "user")
        if "dray.node.dns.child" in _told(pid, "cmdline") or "wireguard" in _told(pid, "comm")
    }


def _told(pid: int, file: str) -> str:
    """Return a file of a process in `/proc`; empty if it has ended since it was listed."""
    try:
        return Path(f"/proc/{pid}/{file}").read_text(errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return ""


def renew_engines(hosts: Sequence[Host]) -> None:
    """Start the engines anew: what they did for others is in their memory."""

    def renew(host: Host) -> None:
        host.stop_engine()
        host.start_engine()

    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(renew, hosts))


def wait_whole(way: Way) -> None:
    """Wait until both services run as they should."""
    wanted = {"web": REPLICAS, "one": 1}
    wait_for(
        lambda: all(len(containers(way, name)) == count for name, count in wanted.items()),
        "both services run",
        deadline_s=LIMIT_S,
        poll_s=0.2,
    )


@dataclass(slots=True)
class Dray:
    """A cluster that `dray init` and `dray join` made; its daemons do not run yet."""

    cluster: e2e.Cluster
    hosts: Sequence[Host]
    is_encrypted: bool = False
    web: str = "web.shop.dray.internal"
    tasks: str = "tasks.web.shop.dray.internal"
    one: str = "one.shop.dray.internal"
    has_health_check: bool = False

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Run etcd and all daemons."""
        renew_engines(self.hosts)
        managers = self.hosts[:MANAGERS]
        with self.cluster.etcd, e2e.running(self.cluster, managers, self.hosts):
            if self.cluster.json("cluster", "network", "status")["encrypted"] != self.is_encrypted:
                flags = () if self.is_encrypted else ("--off",)
                self.cluster.dray("cluster", "network", "encrypt", *flags, limit_s=LIMIT_S)
            yield

    def apply(self, compose: str) -> None:
        """Run `dray up`, which waits."""
        replica_start_time.run_dray_up(self.cluster, compose, "-p", PROJECT)

    def serve(self) -> None:
        """Bring the project up."""
        self.apply(build_compose(REPLICAS, has_health_check=self.has_health_check))

    def clear(self) -> None:
        """Take the project down."""
        self.cluster.dray("down", "-p", PROJECT, limit_s=LIMIT_S)
        replica_start_time.wait_gone(self.hosts, f"dray.project={PROJECT}")

    def label(self, service: str) -> str:
        """Return the label that the node sets."""
        return f"dray.service={service}"

    def deploy(self, replicas: int) -> dict[str, float]:
        """Start replicas by `dray up`."""
        return time_deployment(self, replicas)

    def replace(self, *, is_paced: bool = False) -> None:
        """Deploy the next release."""
        self.apply(
            build_compose(REPLICAS, 1, has_health_check=self.has_health_check, is_paced=is_paced)
        )

    def leader(self) -> Host:
        """Return the host with the leading scheduler, after etcd's leader has moved there, too."""
        return node_failover.leaders_host(self.cluster, REPLICAS)

    def revive(self, victim: Host) -> None:
        """Boot a host, and start its daemons."""
        node_failover.bring_back(self.cluster, victim, REPLICAS)

    def daemons(self, host: Host) -> dict[str, set[int]]:
        """Return the node daemon and the scheduler; beside them etcd and the engine."""
        daemons = (self.cluster.nodes, self.cluster.schedulers)
        own = [each[host.index].pid for each in daemons if host.index in each]
        stores = [each.process for each in self.cluster.etcd.members if each.host is host]
        return {
            "": {pid for each in own for pid in tree(each)} | find_detached_helpers(host),
            "etcd": {each.pid for each in stores if each is not None},
            "engine": engine(host),
        }


@dataclass(slots=True)
class Swarm:
    """A Docker Swarm. Its services answer with their containers' addresses: VIPs need IP_VS."""

    hosts: Sequence[Host]
    directory: Path
    web: str = "web"
    tasks: str = "web"
    one: str = "one"
    has_health_check: bool = False

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Make a Swarm, and dissolve it."""
        renew_engines(self.hosts)
        replica_start_time.form_swarm(self.hosts)
        try:
            yield
        finally:
            for host in reversed(self.hosts):
                # `docker.swarm` would ask for the Swarm first, which has lost its majority.
                host.docker.api.leave_swarm(force=True)

    def apply(self, compose: str) -> None:
        """Run `docker stack deploy`, which does not wait, with DNS round robin for all services."""
        stack = json.loads(compose)
        for service in stack["services"].values():
            service.setdefault("deploy", {})["endpoint_mode"] = "dnsrr"
        path = self.directory / "stack.yaml"
        path.write_text(json.dumps(stack))
        replica_start_time.docker(
            self._manager, "stack", "deploy", "--resolve-image=never", "-c", str(path), PROJECT
        )

    def serve(self) -> None:
        """Create both services."""
        self.apply(build_compose(REPLICAS, has_health_check=self.has_health_check))
        wait_whole(self)

    @property
    def _manager(self) -> Host:
        """A manager that has power."""
        return next(host for host in self.hosts if host.is_on())

    def clear(self) -> None:
        """Remove the stack, and wait for its network, which the next deployment creates again."""
        replica_start_time.docker(self._manager, "stack", "rm", PROJECT)
        label = f"com.docker.stack.namespace={PROJECT}"
        replica_start_time.wait_gone(self.hosts, label)
        wait_for(
            lambda: not any(h.docker.api.networks(filters={"label": label}) for h in self.hosts),
            "the network has gone",
            deadline_s=LIMIT_S,
            poll_s=0.2,
        )

    def label(self, service: str) -> str:
        """Return the label that the Swarm sets."""
        return f"com.docker.swarm.service.name={PROJECT}_{service}"

    def deploy(self, replicas: int) -> dict[str, float]:
        """Start replicas by `docker stack deploy`."""
        return time_deployment(self, replicas)

    def replace(self, *, is_paced: bool = False) -> None:
        """Deploy the next release."""

        def is_completed() -> bool:
            service = self._manager.docker.api.inspect_service(f"{PROJECT}_web")
            return service.get("UpdateStatus", {}).get("State") == "completed"

        self.apply(
            build_compose(REPLICAS, 1, has_health_check=self.has_health_check, is_paced=is_paced)
        )
        wait_for(is_completed, "the update is completed", deadline_s=LIMIT_S, poll_s=0.2)

    def leader(self) -> Host:
        """Return the host of the leading manager."""
        nodes = self._manager.docker.nodes.list()
        leading = next(
            node.attrs["Description"]["Hostname"]
            for node in nodes
            if node.attrs.get("ManagerStatus", {}).get("Leader")
        )
        return next(host for host in self.hosts if host.name == leading)

    def revive(self, victim: Host) -> None:
        """Boot a host, whose engine finds its Swarm."""
        victim.boot()
        replica_start_time.wait_swarm(self.hosts)
        wait_whole(self)

    def daemons(self, host: Host) -> dict[str, set[int]]:
        """Return the engine, which is the Swarm."""
        return {"": engine(host)}


@dataclass(slots=True)
class Engines:
    """The engines alone, for what they can do by themselves."""

    hosts: Sequence[Host]
    one: str = "one"

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Run nothing else."""
        renew_engines(self.hosts)
        yield

    def serve(self) -> None:
        """Run a container of each service on the first engine."""
        commands = {"web": [WEB.reference], "one": [BUSYBOX.reference, *ONE]}
        for name, command in commands.items():
            replica_start_time.docker(
                self.hosts[0],
                *(
                    "run",
                    "-d",
                    "--restart",
                    "always",
                    "--name",
                    name,
                    "--network",
                    replica_start_time.BRIDGE,
                ),
                *("--label", self.label(name), *command),
            )

    def clear(self) -> None:
        """Remove both containers."""
        replica_start_time.docker(self.hosts[0], "rm", "--force", "web", "one")

    def label(self, service: str) -> str:
        """Return the label that `serve` sets."""
        return f"everyday={service}"

    def deploy(self, replicas: int) -> dict[str, float]:
        """Start containers by `docker run`, eight at a time."""
        return replica_start_time.by_floor(
            self.hosts, replicas, "--network", replica_start_time.BRIDGE
        )
