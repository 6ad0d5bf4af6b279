"""Stages common failures, and checks that the top of `dray status` names each cause and a command.

`python -m benchmarks.cluster.failures [NAME …]` (as root) runs three managers, and causes one
failure after another with plain Compose files. Each time it reads the first five lines of
`dray status` in a terminal of 80 columns. A good start and a good update come first, and must not
be called failures. Prints JSON; returns 1 if one of these does not hold. `--details` also shows
`dray explain` and what the suggested commands print.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final, NamedTuple

from benchmarks.support.provenance import about
from tests.e2e.cluster import DRAY
from tests.e2e.hosts import Machines, machines
from tests.lab import Lab
from tests.lab.images import Image, image_archive, program_files

CADDY: Final = "dray-test/caddy:1"
DEADLINE_S: Final = 100.0
IN_TERMINAL: Final = (sys.executable, "-I", "-c", "import pty, sys; pty.spawn(sys.argv[1:])")
TERMINAL: Final = {"HOME": "/run", "COLUMNS": "80", "NO_COLOR": "1"}
BUSYBOX: Final = {"image": "dray-test/busybox:1", "init": True, "restart": "unless-stopped"}
SERVER: Final = {**BUSYBOX, "command": ["httpd", "-f", "-p", "8000"]}
READING_COMMAND: Final = re.compile(r"Next: +dray ((?:logs|ps|system df)[^#\n]*)")
CRASH: Final = r"echo starting; printf '\033[31mError: no such table: orders\033[0m\n'; exit 1"


def report(*lines: str) -> None:
    """Print progress; the standard output is for the result."""
    print(*lines, sep="\n", file=sys.stderr, flush=True)


class Operator:
    """A user of the cluster, on its first host."""

    def __init__(self, made: Machines, *, with_details: bool) -> None:
        self.made, self.lab, self.host = made, made.lab, made.lab.host(1)
        self.with_details = with_details

    def dray(self, *arguments: str) -> str:
        """Run a command that must succeed."""
        return self.made.dray(self.host, *arguments)

    def look(self, *arguments: str) -> list[str]:
        """Return what a command shows in a terminal, which wraps longer lines."""
        done = self.host.exec(
            [*IN_TERMINAL, *DRAY, *arguments], check=False, environment=TERMINAL, timeout_s=120
        )
        lines = done.stdout.splitlines()
        return [line[at : at + 80] for line in lines for at in range(0, len(line) or 1, 80)]

    def show(self, *arguments: str) -> None:
        """Report a command and what it shows, if details are wanted."""
        if self.with_details:
            report(f"$ dray {' '.join(arguments)}", *self.look(*arguments))

    def write(self, project: str, service: dict[str, Any], **others: Any) -> str:
        """Write a file with the one service `web`; return its path."""
        path = f"/run/{project}.yaml"
        text = json.dumps({"name": project, "services": {"web": service}, **others})
        self.host.exec(["tee", path], stdin_text=text)
        return path

    @contextmanager
    def deploy(self, project: str, service: dict[str, Any], **others: Any) -> Iterator[None]:
        """Keep a project deployed within a block, without waiting for it."""
        self.dray("up", "-d", "-f", self.write(project, service, **others))
        try:
            yield
            self.show("explain", f"{project}/web")
        finally:
            self.dray("down", "-p", project)

    def wait_for_status(self, holds: Callable[[list[str]], bool]) -> tuple[bool, list[str]]:
        """Poll until the first five lines are as expected, or the deadline; return the last."""
        deadline_s = time.monotonic() + DEADLINE_S
        while not holds(lines := self.look("status")[:5]):
            if time.monotonic() > deadline_s:
                return False, lines
            time.sleep(1.0)
        return True, lines


@contextmanager
def crash_after_update(user: Operator) -> Iterator[None]:
    """It has data, so its update is paused and not rolled back."""
    service, volumes = {**SERVER, "volumes": ["data:/data"]}, {"data": {}}
    user.dray("up", "-f", user.write("shop", service, volumes=volumes))
    broken = {**service, "command": ["sh", "-c", CRASH]}
    with user.deploy("shop", broken, volumes=volumes):
        yield
        user.show("explain", "shop/web")
        user.dray("revert", "shop/web")  # it must help


@contextmanager
def route_to_wrong_port(user: Operator) -> Iterator[None]:
    """The route names port 80, and the server listens on 8000."""
    archive = image_archive([Image(CADDY, program_files("caddy"))])
    for host in user.lab.hosts:
        host.load_images(archive)
    unused_ca = f"https://{user.host.address}:14000/dir"
    user.dray("ingress", "enable", "-d", "--image", CADDY, "--acme-url", unused_ca)
    with user.deploy("site", {**SERVER, "expose": [8000], "x-ports": ["site.test:80/http"]}):
        yield


@contextmanager
def take_port(user: Operator) -> Iterator[None]:
    """Another web server runs on every host."""
    command = ["busybox", "httpd", "-f", "-p", "8081", "-h", "/run/empty"]
    for host in user.lab.hosts:
        host.exec(["mkdir", "-p", "/run/empty"])
    servers = [host.popen(command) for host in user.lab.hosts]
    try:
        with user.deploy("busy", {**SERVER, "ports": ["8081:8000"]}):
            yield
    finally:
        for server in servers:
            server.terminate()
            server.wait()


@contextmanager
def break_backup(user: Operator) -> Iterator[None]:
    """The target's directory is gone, as after a disk was unmounted."""
    user.host.exec(["tee", "/run/passphrase"], stdin_text="correct horse battery\n")
    flags = ("--no-cluster-backup", "--passphrase-file", "/run/passphrase")
    user.dray("backup-target", "add", "nas", "node://host1/run/repository", *flags)
    volumes = {"data": {"x-dray": {"backup": {"to": "nas"}}}}
    user.dray("up", "-f", user.write("db", {**SERVER, "volumes": ["data:/data"]}, volumes=volumes))
    user.host.exec(["rm", "-r", "/run/repository"])
    report(*user.look("volume", "backup", "db/data"))
    yield
    user.show("explain", "db/web")
    user.dray("down", "-p", "db")


@contextmanager
def fill_disk(user: Operator) -> Iterator[None]:
    """A small file system covers the node's data directory, and fills up."""
    host, directory = user.lab.host(2), "/var/lib/dray/node"
    script = (
        "mkdir /run/small && mount -t tmpfs -o size=64m,mode=700 small /run/small"
        f" && cp -a {directory}/. /run/small && mount --bind /run/small {directory}"
        f" && ! cat /dev/zero >{directory}/filler"
    )
    host.exec(["sh", "-c", script])
    yield
    host.exec(["umount", "--lazy", directory])


@contextmanager
def stop_docker(user: Operator) -> Iterator[None]:
    """Its containers keep running."""
    user.lab.host(2).stop_engine()
    yield
    user.lab.host(2).start_engine()


def lose_host(index: int) -> Callable[[Operator], AbstractContextManager[None]]:
    """Return a power cut that lasts to the end of the run."""

    @contextmanager
    def stage(user: Operator) -> Iterator[None]:
        user.lab.host(index).power_off()
        yield

    return stage


def deploy(project: str, **keys: Any) -> Callable[[Operator], AbstractContextManager[None]]:
    """Return the deployment of a server with a mistake."""
    return lambda user: user.deploy(project, {**SERVER, **keys})


class Failure(NamedTuple):
    """How a failure is caused, and patterns for its cause and for a command that helps."""

    stage: Callable[[Operator], AbstractContextManager[None]]
    cause: str
    command: str


FAILURES: Final = {
    "crash-after-update": Failure(crash_after_update, "no such table", "dray revert shop/web"),
    "wrong-port": Failure(deploy("mixup", ports=["8082:80"]), "port 80.*8000", "dray up .*port"),
    "wrong-route": Failure(route_to_wrong_port, "port 80.*8000", "dray up .*port"),
    "oom-kill": Failure(
        deploy("hungry", command=["tail", "/dev/zero"], mem_limit="16m", memswap_limit="16m"),
        "out of memory",
        "dray up .*memory limit",
    ),
    "reservation": Failure(deploy("big", mem_reservation="900g"), "memory", "dray explain big/web"),
    "missing-image": Failure(
        deploy("typo", image="localhost:1/nothing:1"), "nothing:1", "dray up .*image"
    ),
    "health-check": Failure(
        deploy("sick", healthcheck={"test": "echo HTTP 502; exit 1", "interval": "1s"}),
        "health check.*HTTP 502",
        "dray logs sick/web",
    ),
    "port-taken": Failure(take_port, "8081.*another program", "dray up .*port"),
    "job": Failure(
        deploy(
            "cron",
            command=["sh", "-c", "echo cannot reach smtp; exit 2"],
            restart="no",
            **{"x-dray": {"schedule": "@every 10s"}},
        ),
        "cannot reach smtp",
        "dray logs cron/web",
    ),
    "backup": Failure(break_backup, "not backed up.*repository", "dray volume backup db/data"),
    "full-disk": Failure(fill_disk, "disk of host2.*MiB are free", "dray system"),
    "docker-stopped": Failure(stop_docker, "Docker on host2", "systemctl restart docker"),
    "lost-node": Failure(lose_host(3), "host3 is down", "dray (ps|node)"),
    "lost-quorum": Failure(lose_host(2), "no quorum", "systemctl start dray-etcd"),
}


def watch_good_deployments(user: Operator) -> list[str]:
    """Return the verdicts that are seen while a project starts and is updated."""
    verdicts = []

    def has_settled(lines: list[str]) -> bool:
        verdicts.append(lines[0])
        return lines[0].startswith(("All is well.", "All containers run."))

    for release in ("1", "2"):
        service = {**SERVER, "ports": ["8080:8000"], "environment": {"RELEASE": release}}
        user.dray("up", "-d", "-f", user.write("good", service))
        user.wait_for_status(has_settled)
    return list(dict.fromkeys(verdicts))


def measure(user: Operator, failure: Failure) -> dict[str, Any]:
    """Cause a failure, wait until the status names it, and end it."""

    def is_named(lines: list[str]) -> bool:
        text = " ".join(" ".join(lines).split())
        cause, _, command = text.partition("Next: ")
        is_cause = text.startswith("Not healthy") and re.search(failure.cause, cause)
        return bool(is_cause and re.match(failure.command, command))

    result: dict[str, Any] = {"is_named": False}
    try:
        with failure.stage(user):
            began_s = time.monotonic()
            is_met, lines = user.wait_for_status(is_named)
            result.update(is_named=is_met, after_s=round(time.monotonic() - began_s), lines=lines)
            report(*lines)
            if suggested := READING_COMMAND.search("\n".join(lines)):
                user.show(*suggested[1].split())
    except Exception as error:  # noqa: BLE001 - the other failures are still worth the lab
        report(traceback.format_exc())
        result["error"] = str(error)[:500]
    return result


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(FAILURES)}")
    parser.add_argument("--details", action="store_true", help="show more commands; slower")
    arguments = parser.parse_args()
    names, results = arguments.names or list(FAILURES), about("failures")
    if unknown := set(names) - FAILURES.keys():
        parser.error(f"there is no failure {min(unknown)}")
    results["failures"] = measured = {}
    with Lab.up(3) as lab, machines(lab) as made:
        made.form(3)
        user = Operator(made, with_details=arguments.details)
        try:
            user.wait_for_status(lambda lines: lines[0] == "All is well.")
            results["verdicts_in_good_times"] = verdicts = watch_good_deployments(user)
            report("In good times:", *verdicts)
            for name in filter(names.__contains__, FAILURES):
                report(f"\n=== {name}, at {time.strftime('%T')}")
                measured[name] = result = measure(user, FAILURES[name])
                report(f"=== {name}: {'named' if result['is_named'] else 'NOT NAMED'}")
        finally:
            print(json.dumps(results, indent=2, ensure_ascii=False))
    has_false_alarm = any(verdict.startswith("Not healthy") for verdict in verdicts)
    return int(has_false_alarm or not all(result["is_named"] for result in measured.values()))


if __name__ == "__main__":
    sys.exit(main())
