"""A cluster of an earlier release goes on under this one, with both side by side meanwhile."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import pytest

from tests.compatibility.shop import SHOP
from tests.e2e.cluster import DRAY, Cluster
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory

ROOT: Final = Path(__file__).parents[2]
FORMAT_1: Final = "3e6b784"
FORMAT_1_LATER: Final = "6a298c4b"  # the same format, with more kinds of records
LIMIT_S: Final = 90.0
# What nodes of format 1 needed and later ones do not: hosts have the packages of today.
OLD_PACKAGES: Final = ("docker", "requests", "urllib3", "certifi", "charset_normalizer", "idna")

LISTINGS: Final = (
    ("ls",),
    ("ps",),
    ("ps", "-p", "shop", "web"),
    ("node", "ls"),
    ("events",),
    ("status",),
    ("history", "-p", "shop", "web"),
    ("explain", "-p", "shop", "web"),
)


# Of format_1/program.py.
PROGRAM_SAYS: Final = [
    "changes data:UNCHANGED everywhere:UNCHANGED migrate:UNCHANGED web:UNCHANGED",
    "page a page",
    "exit 0",
    "events True",
    "refused True True",
]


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


def _said_by_the_program(cluster: MixedCluster) -> str:
    """Run the program that was written against the library of format 1."""
    program = Path(__file__).parent / "format_1" / "program.py"
    compose = cluster.lab.directory / "shop.yaml"
    compose.write_text(SHOP)
    host = cluster.lab.host(1)  # whose name is the secret
    return host.exec([sys.executable, "-P", program, cluster.all_api, compose]).stdout


def _unpack(commit: str, folder: Path, packages: tuple[str, ...] = OLD_PACKAGES) -> Path:
    """Write the programs of a commit to a folder, with the packages that only they need."""
    archive = subprocess.run(
        ["git", "archive", commit, "dray", "scheduler", "node", "cli"],
        cwd=ROOT,
        check=False,
        capture_output=True,
    )
    if archive.returncode:
        said = archive.stderr.decode(errors="replace").strip()
        pytest.fail(f"commit {commit} is missing here ({said}): run `git fetch --unshallow`")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    for name in packages:
        shutil.copytree(str(files(name)), folder / name)
    return folder


def _shape(value: Any) -> Any:
    """Return the names and kinds of what a listing says, without its content."""
    if isinstance(value, dict):
        return {name: _shape(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_shape(value[0])] if value else []
    return type(value).__name__ if value is not None else None


def _lost(then: Any, now: Any, at: str) -> Iterator[str]:
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            if name in now:
                yield from _lost(value, now[name], f"{at}.{name}")
            else:
                yield f"{at}.{name}"
    elif isinstance(then, list) and isinstance(now, list):
        for one, other in zip(then, now, strict=False):
            yield from _lost(one, other, f"{at}[]")
    elif then is not None and now is not None and then != now:
        yield f"{at}: {then} became {now}"


def _running(lab: Lab) -> dict[str, str]:
    """Return when each running container was started, by its id."""
    return {
        str(each.id): each.attrs["State"]["StartedAt"]
        for host in lab.hosts
        for each in host.containers()
    }


@pytest.mark.timeout(600)
def test_a_cluster_of_format_1_goes_on(lab_factory: LabFactory, tmp_path: Path) -> None:
    """Scheduler, then nodes are replaced: nothing restarts, and both releases serve both."""
    # The network of format 1 needs tools of its time: it never becomes ready with iproute2 6.4.
    lab = lab_factory(2, releases=("bookworm", "bookworm"))
    first, second = lab.hosts
    programs = _unpack(FORMAT_1, tmp_path / "programs")
    with EtcdCluster(1, tmp_path / "etcd", hosts=[first]) as etcd:
        cluster = MixedCluster(lab, etcd, programs)
        try:
            cluster.init(first)
            cluster.start_scheduler(first)
            cluster.start_node(first)
            cluster.start_node(second)
            cluster.wait_ready(2)
            cluster.up(SHOP, "--timeout", "90s", limit_s=120)
            before = _running(lab)
            assert len(before) == 6
            listings = {words: cluster.json(*words) for words in LISTINGS}

            cluster.schedulers[1].kill()
            cluster.programs = {}
            cluster.start_scheduler(first)
            cluster.wait_ready(2)
            for words, listing in listings.items():
                lost = list(_lost(_shape(listing), _shape(cluster.json(*words)), " ".join(words)))
                assert not lost, f"names that programs may read are gone: {lost}"
            assert _running(lab) == before

            for host in (first, second):
                cluster.nodes[host.index].kill()
                cluster.start_node(host)
                cluster.wait_ready(2)
                cluster.dray("explain", "-p", "shop", "web")
                assert _running(lab) == before, f"after the upgrade of {host.name}"

            assert _said_by_the_program(cluster).splitlines() == PROGRAM_SAYS
            cluster.programs = cluster.earlier  # a laptop that was not upgraded
            assert "revision 2" not in cluster.up(SHOP, "--timeout", "60s")
            assert _running(lab) == before
            cluster.dray("scale", "shop/web=4", "--timeout", "60s")
            assert len(_running(lab).keys() - before.keys()) == 1
            cluster.programs = {}
            cluster.dray("down", "-p", "shop", "--timeout", "60s")
            assert not _running(lab)
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()


@pytest.mark.timeout(300)
def test_a_later_cluster_of_format_1_goes_on(lab_factory: LabFactory, tmp_path: Path) -> None:
    """Neither the upgrade nor the next `dray up` replaces a container, whatever it mounts."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    programs = _unpack(FORMAT_1_LATER, tmp_path / "programs", ())
    file = tmp_path / "shop" / "compose.yaml"
    file.parent.mkdir()
    (tmp_path / "app.conf").write_text("port=1")
    file.write_text(SHOP.replace('"kept:/data"', '"kept:/data", "../app.conf:/app.conf:ro"'))
    up = ("up", "-f", str(file), "--timeout", "80s")
    with EtcdCluster(1, tmp_path / "etcd", hosts=[host]) as etcd:
        cluster = MixedCluster(lab, etcd, programs, "dray.cli")
        try:
            cluster.init(host)
            cluster.start_scheduler(host)
            cluster.start_node(host)
            cluster.wait_ready(1)
            cluster.dray(*up)
            before = _running(lab)
            assert len(before) == 5

            cluster.programs = {}
            for daemons, start in (
                (cluster.schedulers, cluster.start_scheduler),
                (cluster.nodes, cluster.start_node),
            ):
                daemons[1].kill()
                start(host)
                cluster.wait_ready(1)
                assert cluster.dray(*up).count("unchanged") == 4
                assert _running(lab) == before
            cluster.programs = cluster.earlier  # a laptop that was not upgraded
            assert cluster.dray(*up).count("unchanged") == 4
            assert _running(lab) == before
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()
