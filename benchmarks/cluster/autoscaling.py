"""Drives a load through a service's address up and down, and watches its replicas. Prints JSON.

`python -m benchmarks.cluster.autoscaling [--hosts N]` (as root) brings up a cluster on hosts of the
lab with a service that has 1 to 8 replicas, one for each 40 connections a second. A client in a
container asks it 10, 400 and again 10 times a second, each time on a connection of its own. No
request may fail. Another service goes to sleep meanwhile, and is then asked once. It takes about
eight minutes: a service shrinks when its load has been low for five.
"""

from __future__ import annotations

import argparse
import dataclasses
import datetime
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from benchmarks.cluster.rolling_update import counted, start_client
from benchmarks.support.dns_and_balancer_probes import Asker, container_of, gateway
from benchmarks.support.provenance import about
from dray.scheduler.planning.scaling.replicas import SCALE_DOWN_WINDOW_S
from tests.e2e.cluster import Cluster, cluster_on
from tests.lab import BUSYBOX, WEB, Lab
from tests.lab.etcd import EtcdCluster

COMPOSE: Final = f"""
name: load
services:
  web:
    image: {WEB.reference}
    stop_grace_period: 5s
    x-dray: {{autoscale: {{min: 1, max: 8, connections: 40}}}}
  idle:
    image: {WEB.reference}
    stop_grace_period: 5s
    x-dray: {{autoscale: {{min: 0, max: 2, connections: 50}}}}
  client:
    image: {BUSYBOX.reference}
    command: ["sleep", "100000"]
    stop_grace_period: 1s
    deploy: {{placement: {{constraints: ["node.hostname == host1"]}}}}
"""
# Requests a second, and for how long. After 30 s under the high load the replicas must suffice: in
# the next 30 s the answers take no longer than later.
PHASES: Final = (
    (10, 20.0),
    (400, 30.0),
    (400, 30.0),
    (400, 30.0),
    (10, SCALE_DOWN_WINDOW_S + 20.0),
)
ONCE_S: Final = 10.0  # longer than a container takes to start and answer


def client_of(cluster: Cluster) -> Asker:
    """Return the container that asks."""
    host = cluster.lab.hosts[0]  # as the Compose file says
    found = host.docker.api.containers(filters={"label": "dray.service=client"})
    return dataclasses.replace(container_of(host, found[0]["Id"]), server=gateway(host))


def loaded(asker: Asker) -> list[dict[str, Any]]:
    """Drive the load, and return what the client has counted in each phase."""
    phases = []
    for rate, duration_s in PHASES:
        began_unix_s = time.time()
        client = start_client(asker, "vip", "web.load.dray.internal", str(rate))
        time.sleep(duration_s)
        phases.append({"rate": rate, "began_unix_s": began_unix_s, **counted(client)})
        print(json.dumps(phases[-1]), file=sys.stderr, flush=True)
    return phases


def woken(cluster: Cluster, asker: Asker) -> dict[str, Any]:
    """Return what became of the first request to a service that sleeps."""

    def states() -> set[str]:
        return {task["state"] for task in cluster.tasks("load", "idle")}

    cluster.wait(lambda: states() == {"completed"}, "the idle service sleeps", deadline_s=60.0)
    client = start_client(asker, "vip", "idle.load.dray.internal", str(1 / ONCE_S))
    time.sleep(ONCE_S - 1.0)
    found = counted(client)
    return {"asked": found["asked"], "failures": found["failures"], "answered_ms": found["p50_ms"]}


def changes(cluster: Cluster, phases: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return when the service was scaled, in seconds from the start of the phase."""
    events = json.loads(cluster.dray("events", "--format", "json"))
    found = []
    for event in events:
        if event["reason"] == "service scaled automatically":
            at_unix_s = datetime.datetime.fromisoformat(event["time"]).timestamp()
            number = sum(at_unix_s >= each["began_unix_s"] for each in phases) - 1
            after_s = round(at_unix_s - phases[number]["began_unix_s"])
            found.append({"phase": number, "after_s": after_s, "what": event["message"]})
    return found


def measure(hosts: int) -> dict[str, Any]:
    """Return what the client has counted, and when the service was scaled."""
    with Lab.up(hosts) as lab, tempfile.TemporaryDirectory() as folder:
        first = lab.hosts[0]
        with (
            EtcdCluster(1, Path(folder), hosts=[first]) as etcd,
            cluster_on(lab, etcd, [first], lab.hosts) as cluster,
        ):
            cluster.up(COMPOSE, "--timeout", "120s", limit_s=130.0)
            asker = client_of(cluster)
            phases = loaded(asker)
            print(cluster.dray("explain", "load/web"), file=sys.stderr, flush=True)
            scaled = changes(cluster, phases)
            return {"phases": phases, "scaled": scaled, "from_zero": woken(cluster, asker)}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=3)
    given = parser.parse_args()
    print(json.dumps({**about("autoscaling"), "figures": measure(given.hosts)}, indent=2))


if __name__ == "__main__":
    main()
