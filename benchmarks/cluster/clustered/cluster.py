"""Runs three managers on lab hosts, and observes containers through their Docker engines."""

from __future__ import annotations

import contextlib
import shutil
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import docker
import psutil

from benchmarks.cluster.clustered import images
from tests.e2e.cluster import DRAY, Failed
from tests.e2e.hosts import Machines, machines
from tests.lab import Host, Lab
from tests.lab.process import program_path
from tests.lab.wait import wait_for

LOGS: Final = Path(".dev/clustered")
POLL_S: Final = 0.2
COMMAND_TIMEOUT_S: Final = 600.0
_PATH: Final = f"/run:{program_path()}"


class Running(NamedTuple):
    """A running container; one without a health check counts as healthy."""

    id: str
    project: str
    service: str
    host: int
    addresses: tuple[str, ...]
    is_healthy: bool


class Cluster:
    """The hosts.

    Attributes:
        samples: The running containers after each change, oldest first.
    """

    def __init__(self, made: Machines, logs: Path) -> None:
        """Wrap hosts that run `dray daemon`."""
        self.made, self.lab, self.logs = made, made.lab, logs
        self.config = str(self.lab.directory / "config")
        self.samples: list[set[Running]] = [set()]

    def dray(self, *arguments: str, **variables: str) -> str:
        """Run a command from outside the hosts."""
        began = time.strftime("%X")
        environment = {"XDG_CONFIG_HOME": self.config, "DOCKER_HOST": self.lab.host(1).docker_url}
        done = self.lab.switch_exec(
            [*DRAY, *arguments],
            check=False,
            timeout_s=COMMAND_TIMEOUT_S,
            environment=environment | variables,
        )
        with (self.logs / "commands.log").open("a") as log:
            log.write(f"{began} dray {' '.join(arguments)}\n{done.stdout}{done.stderr}")
        if done.returncode:
            raise Failed(f"dray {arguments[0]} exited with {done.returncode}: {done.stderr[-400:]}")
        return done.stdout

    def retry(self, *arguments: str) -> None:
        """Run a command until the managers respond."""
        wait_for(lambda: [self.dray(*arguments)], "dray responds", deadline_s=120, ignore=(Failed,))

    def boot(self, *hosts: Host) -> None:
        """Switch hosts on again."""
        for host in hosts:
            host.boot()
            self.made.run(host, PATH=_PATH)

    def reboot(self, host: Host) -> None:
        """Shut a host down in order, and boot it."""
        self.shut_down(host)
        self.boot(host)

    def shut_down(self, host: Host) -> None:
        """Shut a host down for a reboot, with a stand-in for systemd's job list."""
        systemctl = host.outside_path("/run/systemctl")
        systemctl.write_text("#!/bin/sh\necho 1 reboot.target start waiting\n")
        systemctl.chmod(0o755)
        for pid in self.lab.cgroups.processes(host.name, "user"):
            with contextlib.suppress(psutil.NoSuchProcess):
                if (process := psutil.Process(pid)).cmdline() == [*DRAY, "daemon"]:
                    process.terminate()
                    process.wait(COMMAND_TIMEOUT_S)
        if left := [container.name for container in host.containers("dray.service")]:
            print(f"the shutdown of {host.name} left {left} running", file=sys.stderr)
        host.power_off()

    def observe(self, stop: threading.Event) -> None:
        """Poll the engines; one that does not respond runs nothing."""
        engines = {host.index: docker.APIClient(host.docker_url) for host in self.lab.hosts}
        while not stop.wait(POLL_S):
            sample: set[Running] = set()
            for index, engine in engines.items():
                with contextlib.suppress(OSError):
                    rows = engine.containers(filters={"label": "dray.service"})
                    sample.update(_parse(row, index) for row in rows)
            if sample != self.samples[-1]:
                self.samples.append(sample)

    def save_logs(self) -> None:
        """Keep the logs of daemons and containers, and the events."""
        with contextlib.suppress(Failed):
            self.dray("events", "--tail", "500")
        for host in self.lab.hosts:
            shutil.copytree(host.outside_path("/var/lib/dray/log"), self.logs / host.name)
            for container in host.containers(with_ended=True) if host.is_on() else ():
                with contextlib.suppress(OSError):
                    text = container.logs(timestamps=True)
                    (self.logs / f"{host.name}.{container.name}.log").write_bytes(text)


def _parse(row: dict, host: int) -> Running:
    labels, networks = row["Labels"], row["NetworkSettings"]["Networks"].values()
    addresses = tuple(network["IPAddress"] for network in networks)
    is_healthy = not row["Status"].endswith(("starting)", "(unhealthy)"))
    return Running(
        row["Id"], labels["dray.project"], labels["dray.service"], host, addresses, is_healthy
    )


@contextlib.contextmanager
def start_cluster(
    name: str, image_names: Iterable[str], *, is_encrypted: bool = False, is_observed: bool = True
) -> Iterator[Cluster]:
    """Run a new cluster whose nodes have these images; only an observed one has `samples`."""
    shutil.rmtree(LOGS / name, ignore_errors=True)
    (LOGS / name).mkdir(parents=True)
    with Lab.up(3, images=()) as lab, machines(lab, PATH=_PATH) as made:
        for image in image_names:
            images.load(image, list(lab.hosts))
        cluster, stop = Cluster(made, LOGS / name), threading.Event()
        made.form(3, cluster.config, is_encrypted=is_encrypted)
        if is_observed:
            threading.Thread(target=cluster.observe, args=(stop,), daemon=True).start()
        try:
            yield cluster
        finally:
            stop.set()
            cluster.save_logs()
