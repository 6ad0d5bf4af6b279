"""Runs a cluster with the programs of an earlier commit, and replaces them by this one's."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.cluster import DRAY, ENDING_LIMIT_S, Cluster, running
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster

ROOT: Final = Path(__file__).parents[2]
LIMIT_S: Final = 90.0
PREVIOUS: Final = "904913595"  # its daemons and commands work beside today's
FIRST: Final = "3e6b784"
# Only their stored data is promised.
EARLIER: Final = (FIRST, "6a298c4b", "8a848b55", "8eed1854", "70e288b2", "85678aa7", "df158fcf")
_SOURCE_DIRECTORIES: Final = ("dray", "scheduler", "node", "cli", "host", "docker_api")
# What only the first commit needs: hosts have the packages of today.
_FIRST_PACKAGES: Final = ("docker", "requests", "urllib3", "certifi", "charset_normalizer", "idna")


class MixedCluster(Cluster):
    """A cluster whose programs are of this release, or of an earlier one.

    Attributes:
        earlier: The environment that makes programs those of the earlier release.
        programs: The environment of what is started next.
    """

    def __init__(self, lab: Lab, etcd: EtcdCluster, earlier: Path) -> None:
        """Begin with the programs that `unpack` has written to `earlier`."""
        super().__init__(lab, etcd)
        self.earlier = {"PYTHONPATH": str(earlier)}
        self._module = "dray.cli" if (earlier / "dray/cli").exists() else "cli"
        self.programs: Mapping[str, str] = self.earlier

    def program(self) -> tuple[str, ...]:
        """Return the command of the release that is set: the first one had a package `cli`."""
        return (*DRAY[:-1], self._module) if self.programs else DRAY

    def _start(
        self, host: Host, what: str, *arguments: str, environment: Mapping[str, str] | None = None
    ) -> Any:
        return super()._start(
            host, what, *arguments, environment={**(environment or {}), **self.programs}
        )

    def init(self, host: Host) -> None:
        """Make the cluster in its store."""
        arguments = ("init", "--if-absent", "--insecure", "--etcd", self.etcd_urls)
        host.exec([*self.program(), *arguments], environment=self.programs)

    def try_dray(
        self, *arguments: str, on: Host | None = None, limit_s: float = LIMIT_S
    ) -> tuple[int, str, str]:
        """Run the command of the release that is set."""
        if not self.programs:  # today's command is preloaded, and so starts faster
            return super().try_dray(*arguments, on=on, limit_s=limit_s)
        done = (on or self.lab.host(1)).exec(
            [*self.program(), *arguments],
            check=False,
            timeout_s=limit_s,
            environment={**self.access, **self.programs},
        )
        return done.returncode, done.stdout, done.stderr

    def json(self, *arguments: str, on: Host | None = None) -> Any:
        """Return what the command of that release says with `--format json`."""
        return json.loads(self.dray(*arguments, "--format", "json", on=on))

    def stop_daemons(self, *hosts: Host) -> None:
        """Stop the schedulers and then the node daemons of some hosts, as systemd would."""
        for daemons in (self.schedulers, self.nodes):
            stopping = [daemons[host.index] for host in hosts if host.index in daemons]
            for process in stopping:
                process.terminate()
            for process in stopping:
                process.wait(ENDING_LIMIT_S)

    def switch(self, programs: Mapping[str, str], *hosts: Host) -> None:
        """Stop all daemons of some hosts, and start them from other programs."""
        self.stop_daemons(*hosts)
        self.programs = programs
        for daemons, start in (
            (self.nodes, self.start_node),
            (self.schedulers, self.start_scheduler),
        ):
            for host in hosts:
                if host.index in daemons:
                    start(host)
        self.wait_ready(len(self.nodes))

    def upgrade_stopped(self) -> None:
        """Stop every daemon, and then start today's, in the order of the manual."""
        self.switch({}, *self.lab.hosts)


@contextmanager
def run_commit(commit: str, lab: Lab, directory: Path, nodes: int = 0) -> Iterator[MixedCluster]:
    """Run a cluster of a commit with one scheduler; `nodes` limits it to the first hosts."""
    first = lab.host(1)
    with EtcdCluster(1, directory / "etcd", hosts=[first]) as etcd:
        cluster = MixedCluster(lab, etcd, unpack(commit, directory / "programs"))
        cluster.init(first)
        with running(cluster, [first], lab.hosts[: nodes or None]):
            yield cluster


def unpack(commit: str, folder: Path) -> Path:
    """Write the programs of a commit to a directory, with the packages that only they need."""

    def run_git(*arguments: str) -> bytes:
        done = subprocess.run(["git", *arguments], cwd=ROOT, check=False, capture_output=True)
        if done.returncode:
            said = done.stderr.decode(errors="replace").strip()
            pytest.fail(f"commit {commit} is missing here ({said}): run `git fetch --unshallow`")
        return done.stdout

    present = run_git("ls-tree", "--name-only", commit, *_SOURCE_DIRECTORIES).decode().split()
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(
        ["tar", "-x", "-C", folder], input=run_git("archive", commit, *present), check=True
    )
    shutil.copy(Path(__file__).with_name("linux_functions.py"), folder / "sitecustomize.py")
    for name in _FIRST_PACKAGES if commit == FIRST else ():
        shutil.copytree(str(files(name)), folder / name)
    return folder


def list_running(lab: Lab) -> dict[str, str]:
    """Return when each running container was started, by its id."""
    return {
        str(each.id): each.attrs["State"]["StartedAt"]
        for host in lab.hosts
        for each in host.containers()
    }
