"""Takes one orchestrator through the steps, and measures each; the engines are the ground truth."""

from __future__ import annotations

import contextlib
import os
import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from benchmarks.cluster.crowd.orchestrators import TIMEOUT_S, Dray, Swarm, run_docker, run_on_each
from benchmarks.cluster.everyday.orchestrators import MANAGERS
from tests.lab import BUSYBOX, WEB, Host, Lab, LabError
from tests.lab.wait import wait_for

SETTLE_S: Final = 10.0
REST_S: Final = 20.0
POLL_S: Final = 3.0  # asking dozens of engines takes CPU time from what is measured
REACH_TIMEOUT_S: Final = 180.0
LAYER_BYTES: Final = 5_000_000
_AGENT: Final = {"command": ["sleep", "1d"], "stop_signal": "SIGKILL", "deploy": {"mode": "global"}}
# One process for all addresses: a process for each would take minutes on two cores.
_FETCH_ALL: Final = 'timeout 60 wget -q -O /dev/null "$@"'

Figures = dict[str, Any]


def read_machine_cpu_s() -> float:
    """Return for how long all processors have worked."""
    user, nice, system, _, _, hard, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK")


def read_host_cpu_s(host: Host) -> float:
    """Return the CPU time of all processes that have run on a host."""
    directories = list(map(Path, host.lab.cgroups.directories(host.name)))
    for path in (directory / "cpuacct.usage" for directory in directories):
        if path.exists():
            return int(path.read_text()) / 1e9
    return int((directories[0] / "cpu.stat").read_text().split()[1]) / 1e6  # cgroup v2


def _list_daemons(hosts: Sequence[Host], pattern: str) -> list[psutil.Process]:
    """Return the processes of some hosts whose command lines match."""
    found = []
    for host in filter(Host.is_on, hosts):
        for pid in host.lab.cgroups.processes(host.name, "user"):
            with contextlib.suppress(psutil.NoSuchProcess):
                if re.search(pattern, " ".join((process := psutil.Process(pid)).cmdline())):
                    found.append(process)
    return found


@contextlib.contextmanager
def _measure_daemons(managers: Sequence[Host], bystander: Host) -> Iterator[Figures]:
    """Give the figures that `scheduler.fleet` has too; none for Swarm, or after a power cut."""
    schedulers = _list_daemons(managers, "scheduler run")
    node = _list_daemons([bystander], r"node run|dns\.child|nft_child")
    before = {process: sum(process.cpu_times()[:4]) for process in (*schedulers, *node)}
    figures: Figures = {}
    yield figures
    with contextlib.suppress(psutil.NoSuchProcess):
        used = {process: sum(process.cpu_times()[:4]) - cpu_s for process, cpu_s in before.items()}
        if leader := max(schedulers, key=used.get, default=None):
            figures |= {
                "leader_cpu_s": used[leader],
                "leader_mib": leader.memory_info().rss >> 20,
                "node_cpu_s": sum(map(used.get, node)),
                "node_mib": sum(process.memory_info().rss for process in node) >> 20,
            }


class Crowd:
    """The hosts of one run. The first worker is a bystander, which runs no replica of `web`."""

    def __init__(self, lab: Lab, orchestrator: Dray | Swarm, replicas: int) -> None:
        self._lab, self._orchestrator, self._replicas = lab, orchestrator, replicas
        self._bystander = lab.hosts[MANAGERS]
        self._rest_rates = (0.0, 0.0)  # CPU seconds a second, of the machine and the bystander

    def list_steps(self) -> dict[str, Callable[[], Figures]]:
        """Return the steps by name, in order."""
        quarter = self._lab.hosts[-(len(self._lab.hosts) // 4) :]
        return {
            "join": lambda: self._time(self._orchestrator.join),
            "deploy": self._deploy,
            "rest": self._rest,
            "update": self._update,
            "quarter": lambda: self._lose(quarter),
            "leader": lambda: self._lose([self._orchestrator.find_leader()]),
            "image": self._distribute_image,
        }

    def _time(self, action: Callable[[], object]) -> Figures:
        """Return the duration of an action, and its CPU time beyond that of as long a rest."""
        began_s, machine_s = time.monotonic(), read_machine_cpu_s()
        bystander_s = read_host_cpu_s(self._bystander)
        with _measure_daemons(self._lab.hosts[:MANAGERS], self._bystander) as daemons:
            action()
        took_s, (machine_rate, bystander_rate) = time.monotonic() - began_s, self._rest_rates
        machine_s = read_machine_cpu_s() - machine_s
        bystander_s = read_host_cpu_s(self._bystander) - bystander_s
        return daemons | {
            "took_s": took_s,
            "machine_cpu_s": machine_s,
            "machine_extra_cpu_s": machine_s - machine_rate * took_s,
            "bystander_extra_cpu_s": bystander_s - bystander_rate * took_s,
            "load": os.getloadavg()[0],
        }

    def _list_containers(self, service: str) -> dict[str, tuple[Host, dict[str, Any]]]:
        """Return the running containers of a service on the hosts that have power, by id."""
        filters = {"label": self._orchestrator.label(service)}
        return {
            container["Id"]: (host, container)
            for host in self._lab.hosts
            if host.is_on()
            for container in host.docker.api.containers(filters=filters)
        }

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        wait_for(condition, what, deadline_s=TIMEOUT_S, poll_s=POLL_S)

    def _runs_on_all_hosts(self, service: str) -> bool:
        return len(self._list_containers(service)) == sum(h.is_on() for h in self._lab.hosts)

    def _is_whole(self) -> bool:
        has_replicas = len(self._list_containers("web")) == self._replicas
        return has_replicas and self._runs_on_all_hosts("agent")

    def _build_services(self, release: int) -> dict[str, Any]:
        deploy = {
            "replicas": self._replicas,
            "placement": {"constraints": [f"node.hostname != {self._bystander.name}"]},
            "update_config": {"parallelism": len(self._lab.hosts), "order": "start-first"},
        }
        web = {"image": WEB.reference, "environment": {"RELEASE": str(release)}, "deploy": deploy}
        return {"web": web, "agent": {"image": BUSYBOX.reference, **_AGENT}}

    def _deploy(self) -> Figures:
        def deploy() -> None:
            self._orchestrator.apply(self._build_services(1))
            self._wait(self._is_whole, "all replicas run")

        return self._time(deploy) | self._check_paths()

    def _rest(self) -> Figures:
        time.sleep(SETTLE_S)
        figures = self._time(lambda: time.sleep(REST_S))
        machine_s, bystander_s = figures["machine_cpu_s"], figures["bystander_extra_cpu_s"]
        self._rest_rates = (machine_s / REST_S, bystander_s / REST_S)
        daemons = {k: v for k, v in figures.items() if k.startswith(("leader_", "node_", "took_"))}
        return daemons | {
            "machine_cpu_percent": 100 * self._rest_rates[0],
            "bystander_cpu_percent": 100 * self._rest_rates[1],
        }

    def _update(self) -> Figures:
        old = set(self._list_containers("web"))

        def is_replaced() -> bool:
            running = self._list_containers("web")
            return len(running) == self._replicas and old.isdisjoint(running)

        def update() -> None:
            self._orchestrator.apply(self._build_services(2))
            self._wait(is_replaced, "all replicas are replaced")

        with self._count_stops(["agent"]) as stops:
            figures = self._time(update)
        per_replica = {
            f"{name}_ms_per_replica": 1000 * figures[f"{name}_extra_cpu_s"] / self._replicas
            for name in ("machine", "bystander")
        }
        return figures | per_replica | stops | self._check_paths()

    def _lose(self, victims: Sequence[Host]) -> Figures:
        def has_recovered() -> bool:
            return len(self._list_containers("web")) >= self._replicas

        def cut_power() -> None:
            run_on_each(victims, Host.power_off)
            self._wait(has_recovered, "the replicas run elsewhere")

        def bring_back() -> None:
            run_on_each(victims, self._orchestrator.boot)
            self._orchestrator.wait_until_ready()
            self._wait(self._is_whole, "all replicas run")

        lost = sum(host in victims for host, _ in self._list_containers("web").values())
        with self._count_stops(["agent", "web"], victims) as stops:
            figures = self._time(cut_power) | self._check_paths()
        figures |= {"lost_replicas": lost, "problems": self._orchestrator.count_problems()}
        with self._count_stops(["agent"]) as later_stops:  # rebalancing may move replicas of web
            returned = self._time(bring_back) | self._check_paths()
        return figures | stops | {"return": returned | later_stops}

    def _distribute_image(self) -> Figures:
        context = self._lab.directory / "built"
        context.mkdir()
        (context / "data").write_bytes(random.Random(1).randbytes(LAYER_BYTES))
        (context / "Dockerfile").write_text(f"FROM {BUSYBOX.reference}\nCOPY data /data\n")

        def deploy() -> None:
            built = {**self._orchestrator.name_image(context), **_AGENT}
            self._orchestrator.apply({**self._build_services(2), "built": built})
            self._wait(lambda: self._runs_on_all_hosts("built"), "all hosts run the image")

        with self._count_stops(["agent"]) as stops:
            figures = self._time(deploy)
        return figures | stops | self._check_paths()

    @contextlib.contextmanager
    def _count_stops(self, services: list[str], but: Sequence[Host] = ()) -> Iterator[Figures]:
        """Give the number of containers that have stopped within the block, once it has ended."""

        def list_starts() -> set[tuple[str, str]]:
            return {
                (name, host.docker.api.inspect_container(name)["State"]["StartedAt"])
                for service in services
                for name, (host, _) in self._list_containers(service).items()
                if host not in but
            }

        before, figures = list_starts(), {}
        yield figures
        figures["needless_stops"] = len(before - list_starts())

    def _check_paths(self) -> Figures:
        """Return how many hosts do not reach the service's name and each of its replicas."""
        waiting = list(self._list_containers("agent").items())

        def can_reach(host: Host, agent: str, urls: list[str]) -> bool:
            command = ["sh", "-c", _FETCH_ALL, "sh", *urls]
            return host.docker.containers.get(agent).exec_run(command).exit_code == 0

        def do_all_reach() -> bool:
            urls = ["http://web/"] + [
                f"http://{network['IPAddress']}/"
                for _, container in self._list_containers("web").values()
                for network in container["NetworkSettings"]["Networks"].values()
            ]
            agents = {host: name for name, (host, _) in waiting}
            results = run_on_each(agents, lambda host: can_reach(host, agents[host], urls))
            waiting[:] = [item for item, is_ok in zip(waiting, results, strict=True) if not is_ok]
            return not waiting

        with contextlib.suppress(LabError):  # the figure says so
            wait_for(
                do_all_reach, "hosts reach replicas", deadline_s=REACH_TIMEOUT_S, poll_s=POLL_S
            )
        return {"hosts_with_broken_paths": len(waiting)}


def measure_plain_docker(lab: Lab, replicas: int) -> Figures:
    """Return the CPU time of starting and removing as many containers with Docker's command."""
    hosts = lab.hosts
    run_on_each(hosts, lambda host: run_docker(host, "network", "create", "plain"))

    def list_names(host: Host) -> list[str]:
        return [f"plain{number}" for number in range(host.index - 1, replicas, len(hosts))]

    def start(host: Host) -> None:
        for name in list_names(host):
            run_docker(host, "run", "-d", "--name", name, "--network", "plain", WEB.reference)

    def remove(host: Host) -> None:
        for name in list_names(host):
            run_docker(host, "stop", name)
            run_docker(host, "rm", name)

    figures = {}
    for name, action in (("run", start), ("remove", remove)):
        before_s = read_machine_cpu_s()
        run_on_each(hosts, action)
        figures[f"{name}_ms_per_replica"] = 1000 * (read_machine_cpu_s() - before_s) / replicas
    run_on_each(hosts, lambda host: run_docker(host, "network", "rm", "plain"))
    return figures
