"""Measures how soon a Traefik follows services by Docker's API. Prints JSON.

`python -m benchmarks.compatibility.traefik PROGRAM` (as root) runs a Traefik that you have as a
service of a cluster of three hosts of the lab. It mounts Docker's socket with `:ro`, looks every
second (`refreshSeconds=1`), and finds a service by its labels under `deploy.labels`. A client asks
all the time, the next 10 ms after an answer, while the service grows, loses a container and loses a
host:

- grown_s: from the start of a new container until it has answered;
- container_s, host_s: from its end until the last request began that failed.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from benchmarks.support.provenance import about
from tests.e2e.hosts import Machines, machines
from tests.lab import WEB, Host, Lab
from tests.lab.images import Image, image_archive, program_files
from tests.lab.process import Process
from tests.lab.wait import wait_for

IMAGE: Final = "dray-bench/traefik:1"
COMPOSE: Final = f"""
name: shop
services:
  proxy:
    image: {IMAGE}
    command:
      - --global.checkNewVersion=false
      - --providers.swarm.refreshSeconds=1
      - --providers.providersThrottleDuration=100ms
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.network=shop_default
      - --entryPoints.web.address=:80
    ports: ["8080:80"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    stop_grace_period: 1s
    deploy: {{placement: {{constraints: [node.hostname == host2]}}}}
  web:
    image: {WEB.reference}
    stop_grace_period: 1s
    deploy:
      replicas: 3
      placement: {{max_replicas_per_node: 3}}
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: Host(`web.test`)
        traefik.http.services.web.loadbalancer.server.port: "80"
"""
# Writes a line for each request: when it began, and who answered; a dash: nobody did.
CLIENT: Final = r"""
import http.client, time
while True:
    said, began = "-", time.time()
    try:
        connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=1)
        connection.request("GET", "/", headers={"Host": "web.test"})
        answer = connection.getresponse()
        text = answer.read().decode().strip()
        said = text if answer.status == 200 else "-"
        connection.close()
    except OSError:
        pass
    print(began, said, flush=True)
    time.sleep(0.01)
"""
LIMIT_S: Final = 60.0
QUIET_S: Final = 10.0  # without a failure: it has followed


def image_of(program: Path) -> Path:
    """Return an archive of the image."""
    config = {"Entrypoint": [f"/bin/{program.name}"], "Cmd": []}
    return image_archive([Image(IMAGE, program_files(str(program.absolute())), config)])


class Answers:
    """What a client on a host has seen so far."""

    def __init__(self, host: Host, folder: Path) -> None:
        self._path = folder / "answers"
        with self._path.open("wb") as file:
            self.process: Process = host.popen([sys.executable, "-c", CLIENT], stdout=file)

    def since(self, unix_s: float) -> list[tuple[float, str]]:
        """Return when requests began, and who answered."""
        lines = (line.split() for line in self._path.read_text().splitlines()[:-1])
        return [(float(at), who) for at, who in lines if float(at) >= unix_s]

    def followed_s(self, lost_unix_s: float) -> tuple[float, int]:
        """Wait until all is well; return how long it was not, and how many requests failed."""

        def is_well() -> bool:
            seen = self.since(time.time() - QUIET_S)
            is_told = time.time() - lost_unix_s > QUIET_S
            return is_told and bool(seen) and all(who != "-" for _, who in seen)

        wait_for(is_well, "requests succeed again", deadline_s=LIMIT_S, poll_s=0.2)
        failed = [at for at, who in self.since(lost_unix_s) if who == "-"]
        return round(max(failed, default=lost_unix_s) - lost_unix_s, 2), len(failed)


def containers(hosts: Sequence[Host]) -> dict[str, tuple[float, Any]]:
    """Return when the containers of the service started, by their host names."""
    found = {}
    for host in hosts:
        for each in host.containers("dray.service=web"):
            started = datetime.fromisoformat(each.attrs["State"]["StartedAt"][:26] + "+00:00")
            found[each.attrs["Config"]["Hostname"]] = (started.timestamp(), each)
    return found


def measured(made: Machines, folder: Path) -> dict[str, Any]:
    """Return the figures of a cluster on which Traefik runs."""
    first, _, third = made.lab.hosts
    answers = Answers(first, folder)
    try:

        def seen() -> set[str]:
            return {who for _, who in answers.since(0.0)} - {"-"}

        wait_for(
            lambda: seen() == set(containers(made.lab.hosts)), "all answer", deadline_s=LIMIT_S
        )
        before = seen()
        made.dray(first, "scale", "shop/web=6", "--timeout", "60s")
        wait_for(lambda: seen() == set(containers(made.lab.hosts)), "the new answer", deadline_s=30)
        grown = [
            min(at for at, who in answers.since(0.0) if who == name) - started_unix_s
            for name, (started_unix_s, _) in containers(made.lab.hosts).items()
            if name not in before
        ]
        nodes = len({task["node"] for task in made.json(first, "ps", "-p", "shop", "web")})

        lost = next(iter(containers([first]).values()))[1]
        killed_unix_s = time.time()
        first.crash(lost)
        container_s, container_failed = answers.followed_s(killed_unix_s)
        off_unix_s = time.time()
        third.power_off()
        host_s, host_failed = answers.followed_s(off_unix_s)
    finally:
        answers.process.kill()
        answers.process.wait(10)
    return {
        "nodes": nodes,
        "grown_s": [round(each, 2) for each in sorted(grown)],
        "container_s": container_s,
        "container_failed": container_failed,
        "host_s": host_s,
        "host_failed": host_failed,
    }


def measure(program: Path) -> dict[str, Any]:
    """Make the cluster and measure."""
    with Lab.up(3) as lab, machines(lab, HOME="/run") as made:
        made.form(managers=1)
        archive = image_of(program)
        for host in lab.hosts:
            host.load_images(archive)
        first = lab.hosts[0]
        first.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s")
        return measured(made, lab.directory)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="a Traefik, version 3")
    given = parser.parse_args()
    version = subprocess.run([given.program, "version"], capture_output=True, text=True, check=True)
    told = {
        **about("traefik"),
        "traefik": version.stdout.split()[1],
        "figures": measure(given.program),
    }
    print(json.dumps(told, indent=2))


if __name__ == "__main__":
    main()
