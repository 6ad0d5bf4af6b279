"""Measures one thing of one way; see `__main__` for what each row means."""

from __future__ import annotations

import os
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from docker.models.containers import Container

from benchmarks.cluster import node_failover, replica_start_time
from benchmarks.cluster.everyday.orchestrators import (
    MANAGERS,
    REPLICAS,
    Cluster,
    Dray,
    Swarm,
    Way,
    containers,
)
from benchmarks.cluster.everyday.process_memory import alone_bytes, shared_bytes
from benchmarks.cluster.rolling_update import counted, start_client
from benchmarks.cluster.stale_endpoints import kill
from benchmarks.node.containers.daemon_overhead import cpu_s
from benchmarks.scheduler.fleet.hosts import Cgroup
from benchmarks.support.dns_and_balancer_probes import RESOLVE, Asker, container_of
from benchmarks.support.summaries import NEVER
from tests.lab import WEB, Host
from tests.lab.process import Process
from tests.lab.wait import wait_for

__all__ = ["DEPLOYED", "Run", "deployed", "rows"]

Run = dict[str, float]
DEPLOYED: Final = (1, 20, 100)
SETTLE_S: Final = 10.0  # what a start leaves to do is over by then
IDLE_S: Final = 20.0
STEADY_S: Final = 5.0
RATE: Final = "100"
CLIENT_CPU_WEIGHT: Final = 100  # a host has 1
RAN_WELL_S: Final = 12.0  # after 10 s Docker and dray hold a container to have started well
LIMIT_S: Final = 120.0
# Calls a service by its name every 20 ms, whether or not the calls before have ended, until
# somebody else answers than at first. Prints "ready", and when that was.
REACH: Final = (
    RESOLVE
    + r"""
import sys, threading, time
server, name = sys.argv[1:3]
seen = []

def call():
    try:
        [address, *_], _ = resolve(server, name, 0.5)
        with socket.create_connection((address, 80), 1.0) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            answer = b""
            while data := connection.recv(4096):
                answer += data
    except (OSError, ValueError):
        return
    head, _, body = answer.rpartition(b"\n\r\n")
    if b"200 OK" in head and body:  # the killed container may have sent only the headers
        seen.append((time.monotonic(), body))

while not seen:
    call()
first = seen[0][1]
print("ready", flush=True)
end = time.monotonic() + 60
while time.monotonic() < end:
    threading.Thread(target=call, daemon=True).start()
    time.sleep(0.02)
    others = [at for at, who in list(seen) if who != first]
    if others:
        print(min(others), flush=True)
        break
"""
)


def deployed(way: Way, counts: Sequence[int]) -> Run:
    """Start each number of containers."""
    way.deploy(len(way.hosts))  # what every first deployment does once: images, interfaces
    found = {}
    for count in counts:
        replica_start_time.rest()
        found[f"{count}_s"] = way.deploy(count)["started_s"]
    return found


def crash(way: Way) -> Run:
    """Kill the only container of a service, and call it by name."""
    [(victim, container_id)] = containers(way, "one")
    container = victim.docker.containers.get(container_id)
    ran_s = time.time() - replica_start_time.started_ns(container.attrs) / 1e9
    time.sleep(max(0.0, RAN_WELL_S - ran_s))
    others = [host for host in way.hosts if host is not victim]
    [place, *_] = [*containers(way, "web", others), *containers(way, "web", [victim])]
    asker = container_of(*place)
    caller = asker.run(REACH, asker.server, way.one)
    assert caller.stdout is not None
    caller.stdout.readline()
    killed_s = kill(victim, container)
    return {"reachable_s": float(caller.communicate()[0] or "inf") - killed_s}


def idle(way: Cluster) -> Run:
    """Measure what the daemons use while nothing happens: means of managers, and of workers."""
    before = {host.index: way.daemons(host) for host in way.hosts}
    time.sleep(SETTLE_S)
    found = {  # without short-lived children, such as `wg show`
        host.index: {
            part: pids & before[host.index][part] for part, pids in way.daemons(host).items()
        }
        for host in way.hosts
    }
    used = {pid: cpu_s(pid) for parts in found.values() for pids in parts.values() for pid in pids}
    began_s = time.perf_counter()
    time.sleep(IDLE_S)
    percent = 100 / (time.perf_counter() - began_s)
    run: Run = {}
    for role, hosts in (("manager", way.hosts[:MANAGERS]), ("worker", way.hosts[MANAGERS:])):
        for part in found[hosts[0].index]:
            pids = [found[host.index][part] for host in hosts]
            if not any(pids):
                continue
            name = f"{role}_{part}".rstrip("_")
            run[f"{name}_mib"] = statistics.mean(alone_bytes(each) / 2**20 for each in pids)
            run[f"{name}_pss_mib"] = statistics.mean(shared_bytes(each) / 2**20 for each in pids)
            run[f"{name}_cpu_percent"] = statistics.mean(
                percent * sum(cpu_s(pid) - used[pid] for pid in each) for each in pids
            )
        run[f"{role}_total_cpu_percent"] = sum(
            value for name, value in run.items() if name.startswith(role) and "_cpu_" in name
        )
    return run


def update(way: Cluster, *, is_paced: bool = False) -> Run:
    """Replace all replicas while a client calls the service."""

    def list_daemon_pids() -> set[int]:
        return {pid for host in way.hosts for pid in way.daemons(host)[""]}

    own = list_daemon_pids()
    [place] = containers(way, "one")
    asker = container_of(*place)
    steady = _start_caller(asker, way.web)
    time.sleep(STEADY_S)
    before = counted(steady)
    old = set(containers(way, "web"))

    def new() -> list[tuple[Host, str]]:
        return [place for place in containers(way, "web") if place not in old]

    def is_replaced() -> bool:
        now = containers(way, "web")
        return len(now) == REPLICAS and not old & set(now)

    client = _start_caller(asker, way.web)
    ended_s: list[float] = []

    def replace_all() -> None:
        way.replace(is_paced=is_paced)
        ended_s.append(time.time())

    command = threading.Thread(target=replace_all)
    own &= list_daemon_pids()  # without short-lived children
    own_s, machine_s = sum(map(cpu_s, own)), _machine_cpu_s()
    began_s = time.time()
    command.start()
    # Seldom: asking five engines takes processor time from the update, whose end they record.
    wait_for(is_replaced, "all are replaced", deadline_s=LIMIT_S, poll_s=1.0)
    own_s, machine_s = sum(map(cpu_s, own)) - own_s, _machine_cpu_s() - machine_s
    replaced_s = replica_start_time.latest_start_s(new()) - began_s
    client_wait_s = _read_cpu_wait_s(client.pid)
    during = counted(client)
    command.join()
    return {
        "replaced_s": replaced_s,
        "told_s": ended_s[0] - began_s,
        "p99_ms": during["p99_ms"] or NEVER,
        "steady_p99_ms": before["p99_ms"] or NEVER,
        "steady_p50_ms": before["p50_ms"] or NEVER,
        **{name: value for name, value in during.items() if name.startswith("slow_")},
        "requests": during["asked"],
        "failed": during["failed"],
        "client_wait_s": client_wait_s,
        "daemons_cpu_s": own_s,
        "machine_cpu_s": machine_s,
    }


def _start_caller(asker: Asker, name: str) -> Process:
    """Start a client that gets the CPU before the hosts do.

    It needs an eighth of a core. Within its host's share of two busy cores it would often get less,
    and count its own wait as the time of its requests. The servers and DNS keep their hosts' share.
    """
    client = start_client(asker, "names", name, RATE, held_s_max=0.0)
    cgroups = asker.host.lab.cgroups
    cgroups.move(client.pid, "callers")
    Cgroup(Cgroup.get_root().path / cgroups.name).create_child("callers", CLIENT_CPU_WEIGHT)
    return client


def _read_cpu_wait_s(pid: int) -> float:
    """Return for how long a process has been runnable without a CPU."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9


def update_by_hand(way: Way) -> Run:
    """Have the engines alone do the same, with nobody calling: the least that it takes."""

    def run(number: int) -> Container:
        engine = way.hosts[number % len(way.hosts)].docker
        return engine.containers.run(WEB.reference, network=replica_start_time.BRIDGE, detach=True)

    def end(container: Container) -> None:
        container.stop(timeout=1)
        container.remove()

    with ThreadPoolExecutor(REPLICAS) as beside, ThreadPoolExecutor(1) as in_turn:
        old = list(beside.map(run, range(REPLICAS)))
        replica_start_time.rest()
        began_s, machine_s = time.perf_counter(), _machine_cpu_s()
        new, ended = [], []
        for former, container in zip(old, in_turn.map(run, range(REPLICAS)), strict=True):
            new.append(container)
            ended.append(beside.submit(end, former))
        replaced_s = time.perf_counter() - began_s
        for each in ended:
            each.result()
        machine_s = _machine_cpu_s() - machine_s
        list(beside.map(end, new))
    return {"replaced_s": replaced_s, "machine_cpu_s": machine_s}


def _machine_cpu_s() -> float:
    """Return for how long all processors have worked."""
    user, nice, system, _, _, hard, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK")


def worker(way: Cluster) -> Run:
    """Cut a worker's power."""
    [victim, *_] = [host for host in way.hosts[MANAGERS:] if containers(way, "web", [host])]
    return _lost(way, victim)


def leader(way: Cluster) -> Run:
    """Cut the power of the leader's host."""
    return _lost(way, way.leader())


def _lost(way: Cluster, victim: Host) -> Run:
    others = [host for host in way.hosts if host is not victim]
    its = containers(way, "web", [victim])
    dead = [_address(*place) for place in its]
    # A host that has just come back may have none yet.
    askers = [_replica_of(way, host) for host in others if containers(way, "web", [host])]
    probes = node_failover.start_probes(askers, way.tasks, dead)
    lost = node_failover.lose(victim, probes, lambda: containers(way, "web", others), REPLICAS)
    way.revive(victim)
    return {"replicas": len(its), **lost}


def _replica_of(way: Way, host: Host) -> Asker:
    return container_of(*containers(way, "web", [host])[0])


def _address(host: Host, container_id: str) -> str:
    networks = host.docker.api.inspect_container(container_id)["NetworkSettings"]["Networks"]
    addresses: list[str] = [each["IPAddress"] for each in networks.values() if each["IPAddress"]]
    return addresses[0]


def rows(way: Way) -> dict[str, Callable[[], Run]]:
    """Return what is measured of a way while it runs both services, in order."""
    if not isinstance(way, Dray | Swarm):
        return {"crash": partial(crash, way), "update": partial(update_by_hand, way)}
    return {
        "idle": partial(idle, way),
        "crash": partial(crash, way),
        "update": partial(update, way),
        "paced": partial(update, way, is_paced=True),
        "worker": partial(worker, way),
        "leader": partial(leader, way),
    }
