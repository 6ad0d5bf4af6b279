"""Moves a Docker Swarm of ten stacks to dray under requests, and counts those that fail. JSON.

`python -m benchmarks.compatibility.swarm_migration [--per-s N] [--only STACK…]` (as root) makes a
Swarm of three hosts of the lab and a cluster of dray on the same engines, deploys the stacks there,
and has `dray import swarm --apply` move them. From a fourth host each published service is asked
all the time, with a connection for each request:

- *two*: services with two replicas, through a load balancer that tries the next host;
- *each*: one that runs on every host, on each of them alone: whatever fails counts;
- *one*: services that alone write to their data, and so pause: *pauses_s* is how long they failed.

This kernel may have no IP_VS, so all ports are in mode `host`.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from benchmarks.support.provenance import about
from tests.e2e.cluster import Cluster, cluster_on
from tests.e2e.request_load import asking
from tests.lab import BUSYBOX, WEB, Host, Lab
from tests.lab.errors import LabError
from tests.lab.etcd import EtcdCluster
from tests.lab.swarm import ENGINE, docker, form_swarm
from tests.lab.wait import wait_for

HOSTS: Final = 3
LIMIT_S: Final = 560.0
START_S: Final = 300.0
IDLE: Final[dict[str, Any]] = {
    "image": BUSYBOX.reference,
    "command": ["sh", "-c", "trap 'exit 0' TERM; sleep 100000 & wait"],
    "deploy": {"endpoint_mode": "dnsrr"},
}
CHECK: Final = {"test": ["CMD", "wget", "-qO", "/dev/null", "http://127.0.0.1/"], "interval": "5s"}


def web(port: int, **deploy: Any) -> dict[str, Any]:
    """Return a service that answers on a port of its hosts."""
    return {
        "image": WEB.reference,
        "ports": [{"target": 80, "published": port, "mode": "host"}],
        "healthcheck": CHECK,
        "deploy": {"endpoint_mode": "dnsrr", **deploy},
    }


SHARED: Final = "meeting"  # a network that two stacks are on
TWO: Final[Mapping[str, Any]] = {"replicas": 2, "placement": {"max_replicas_per_node": 1}}
DATA: Final[dict[str, Any]] = {"volumes": ["data:/data"]}
SECRET: Final[dict[str, Any]] = {"secrets": ["password"]}
STACKS: Final[Mapping[str, Mapping[str, Any]]] = {
    "edge": {"proxy": web(8000, mode="global")},
    "shop": {"web": web(8001, **TWO), "db": IDLE | DATA | SECRET, "worker": IDLE},
    "blog": {"web": web(8002, **TWO) | {"configs": ["settings"]}, "db": IDLE | DATA | SECRET},
    "wiki": {"web": web(8003) | DATA},
    "files": {"web": web(8004) | DATA | SECRET},
    "chat": {"web": web(8005, **TWO) | {"networks": ["default", SHARED]}, "cache": IDLE},
    "metrics": {
        "agent": IDLE
        | {"volumes": ["/proc:/host/proc:ro"], "deploy": {"mode": "global"} | IDLE["deploy"]},
        "store": IDLE | DATA | {"configs": ["settings"]},
    },
    "mail": {
        "api": web(8006, **TWO) | {"networks": ["default", SHARED]},
        "queue": IDLE | DATA,
        "sender": IDLE,
    },
    "build": {"runner": IDLE | {"deploy": {"replicas": 3} | IDLE["deploy"]}},
    "setup": {
        "once": IDLE
        | {
            "command": ["true"],
            "deploy": {"restart_policy": {"condition": "none"}} | IDLE["deploy"],
        }
    },
}
PORTS: Final = {"two": (8001, 8002, 8005, 8006), "one": (8003, 8004)}


def deploy(manager: Host, folder: Path, names: Sequence[str]) -> None:
    """Deploy stacks, and wait until they run."""
    for name, text in (("password", "secret"), ("settings", "a: 1\n")):
        (folder / name).write_text(text)
    docker(manager, "network", "create", "--driver", "overlay", SHARED)
    for name in names:
        services = STACKS[name]
        whole = {
            "version": "3.8",
            "services": services,
            "volumes": {"data": {}},
            "secrets": {"password": {"file": "./password"}},
            "configs": {"settings": {"file": "./settings"}},
            "networks": {SHARED: {"external": True}},
        }
        path = folder / f"{name}.yml"
        path.write_text(yaml.safe_dump(whole))
        docker(manager, "stack", "deploy", "-c", str(path), name)

    def missing() -> list[str]:
        lines = docker(manager, "service", "ls", "--format", "{{.Name}} {{.Replicas}}").splitlines()
        counts = {line.split()[0]: line.split()[1].split("/") for line in lines}
        counts.pop("setup_once", None)
        return [name for name, (running, wanted) in counts.items() if running != wanted]

    try:
        wait_for(lambda: not missing(), "the stacks run", deadline_s=START_S, poll_s=2.0)
    except LabError as error:
        error.add_note(f"without {', '.join(missing())}")
        raise


def places(hosts: Sequence[Host], names: Sequence[str]) -> dict[str, list[str]]:
    """Return where each service is asked."""
    ports = {
        port["published"]
        for name in names
        for service in STACKS[name].values()
        for port in service.get("ports", ())
    }
    found = {
        f"{kind} {port}": [f"{host.address}:{port}" for host in hosts]
        for kind, every in PORTS.items()
        for port in every
        if port in ports
    }
    if 8000 in ports:
        found |= {f"each {host.name}": [f"{host.address}:8000"] for host in hosts}
    return found


def summary(counted: Mapping[str, Any], per_s: float) -> dict[str, Any]:
    """Return requests and failures by kind, and how long services with data paused."""
    found: dict[str, Any] = {}
    for name, count in counted.items():
        kind = found.setdefault(name.split()[0], {"asked": 0, "failed": 0, "pauses_s": []})
        kind["asked"] += count["asked"]
        kind["failed"] += count["failed"]
        if count["failed"]:
            kind["pauses_s"].append(round(count["failed"] / per_s, 1))
        if count["failed"] and not name.startswith("one"):  # there a pause is expected
            kind.setdefault("failures", []).extend(count["failures"][:5])
    return found


def move(
    cluster: Cluster, hosts: Sequence[Host], outside: Host, per_s: float, names: Sequence[str]
) -> dict[str, Any]:
    """Move stacks, and return what was counted."""
    first = hosts[0]
    with tempfile.TemporaryDirectory() as folder:
        deploy(first, Path(folder), names)
        engine = ("--docker-host", f"unix://{first.docker_socket}")
        command = ("import", "swarm", "--apply", *engine, "--folder", f"{folder}/files")
        began_s = time.monotonic()
        with asking(outside, places(hosts, names), per_s) as counted:
            said = cluster.dray(*command, on=first, limit_s=LIMIT_S)
        took_s = time.monotonic() - began_s
    left = docker(first, "service", "ls", "--quiet").split()
    return {
        "stacks": len(names),
        "left_in_the_swarm": len(left),
        "took_s": round(took_s, 1),
        "said": said.splitlines(),
        "requests": summary(counted, per_s),
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--per-s", type=float, default=5.0, help="requests to each service")
    parser.add_argument("--only", nargs="+", choices=STACKS, default=tuple(STACKS))
    given = parser.parse_args()
    told = about("swarm_migration")
    with Lab.up(HOSTS + 1, engine=ENGINE) as lab, tempfile.TemporaryDirectory() as folder:
        hosts = lab.hosts[:HOSTS]
        form_swarm(hosts, managers=1)
        with (
            EtcdCluster(1, Path(folder), hosts=hosts[:1]) as etcd,
            cluster_on(lab, etcd, hosts[:1], hosts) as cluster,
        ):
            figures = move(cluster, hosts, lab.hosts[HOSTS], given.per_s, given.only)
    print(json.dumps({**told, "hosts": HOSTS, **figures}, indent=2))


if __name__ == "__main__":
    main()
