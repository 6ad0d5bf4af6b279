"""Runs a cluster with the programs of an earlier commit, and replaces them by this one's."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.cluster import DRAY, Cluster
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster

__all__ = ["MixedCluster", "list_running", "unpack"]

ROOT: Final = Path(__file__).parents[2]
LIMIT_S: Final = 90.0
# What nodes of format 1 needed and later ones do not: hosts have the packages of today.
OLD_PACKAGES: Final = ("docker", "requests", "urllib3", "certifi", "charset_normalizer", "idna")


class MixedCluster(Cluster):
    """A cluster whose programs are of this release, or of an earlier one.

    Attributes:
        earlier: The environment that makes programs those of the earlier release.
        programs: The environment of what is started next.
    """

    def __init__(self, lab: Lab, etcd: EtcdCluster, earlier: Path, module: str = "cli") -> None:
        """Begin with the earlier release, whose command is `module`."""
        super().__init__(lab, etcd)
        self.earlier = {"PYTHONPATH": str(earlier)}
        self._module = module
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
        environment = {"DRAY_HOST": self.all_api, "DRAY_INSECURE": "1"}
        done = (on or self.lab.host(1)).exec(
            [*self.program(), *arguments],
            check=False,
            timeout_s=limit_s,
            environment={**environment, **self.programs},
        )
        return done.returncode, done.stdout, done.stderr

    def json(self, *arguments: str, on: Host | None = None) -> Any:
        """Return what the command of that release says with `--format json`."""
        return json.loads(self.dray(*arguments, "--format", "json", on=on))


def unpack(
    commit: str, folder: Path, packages: tuple[str, ...] = OLD_PACKAGES, more: tuple[str, ...] = ()
) -> Path:
    """Write the programs of a commit to a folder, with the packages that only they need.

    `more` names directories that the first commits lack.
    """
    archive = subprocess.run(
        ["git", "archive", commit, "dray", "scheduler", "node", "cli", *more],
        cwd=ROOT,
        check=False,
        capture_output=True,
    )
    if archive.returncode:
        said = archive.stderr.decode(errors="replace").strip()
        pytest.fail(f"commit {commit} is missing here ({said}): run `git fetch --unshallow`")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    shutil.copy(Path(__file__).with_name("linux_functions.py"), folder / "sitecustomize.py")
    for name in packages:
        shutil.copytree(str(files(name)), folder / name)
    return folder


def list_running(lab: Lab) -> dict[str, str]:
    """Return when each running container was started, by its id."""
    return {
        str(each.id): each.attrs["State"]["StartedAt"]
        for host in lab.hosts
        for each in host.containers()
    }
