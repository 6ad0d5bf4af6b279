"""Deploys the stack files of a folder on a Docker Swarm and on dray, and compares what runs.

`python -m benchmarks.compatibility.stack_comparison --stacks FOLDER [--only NAME…] [--most N]
[--into FILE]` (as root) prints JSON with one record a stack. Three hosts of the lab, one of them a
manager, are a Swarm first and a cluster of dray then. What a file lacks is supplied to both
(`benchmarks.compatibility.stack_preparation`), and a small image that stays up stands in for every
program. Many stacks at a time are deployed. Seen through the engines:

- how many containers of each service run;
- which names of its neighbours a service does not find: `web`, `tasks.web`, `shop_web`, aliases;
- what does not run again after the third host has lost its power, and once it is back.

This kernel may lack IP_VS, which carries Swarm's own addresses: names are compared, not traffic.
With `--into` each record is kept as soon as it is known, and what the file has is not done again
unless it is named with `--only`. Needs `bindfs`.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import docker.errors

from benchmarks.cluster.node_failure_scenarios import FAILURES
from benchmarks.compatibility.fake_volume_driver import serving
from benchmarks.compatibility.stack_orchestrators import SUPPLIED, WAYS, Way, wanted
from benchmarks.compatibility.stack_preparation import SHARED, STAY, Stack, prepare
from benchmarks.compatibility.stack_results import Results, Row, is_missing
from tests.lab import Host, Lab, LabError
from tests.lab.images import ALL
from tests.lab.swarm import ENGINE
from tests.lab.wait import wait_for

HOSTS: Final = 3
STACKS_AT_ONCE: Final = 25
CALLS_AT_ONCE: Final = 8
QUIET_S: Final = 25.0  # without one more container: nothing more is to come
BEGIN_S: Final = 20.0  # until the first container, or until a host is known to be lost
GONE_LIMIT_S: Final = 120.0
LOOK_S: Final = 2.0

Running = dict[str, Counter[str]]
"""Containers that run: by service, "s1_web", then by host."""


class Scene:
    """The hosts, as a Swarm or as a cluster of dray."""

    def __init__(self, lab: Lab, way: Way, equip: Callable[[Host], None]) -> None:
        """Look at a lab; `equip` gives a host that has booted what stacks expect."""
        self.lab = lab
        self.way = way
        self.equip = equip

    def containers(self) -> tuple[Running, Running]:
        """Return the running containers of all stacks, and all that are there."""
        running: Running = {}
        there: Running = {}
        project, service = self.way.labels
        for host in self.lab.hosts:
            if not host.is_on():
                continue
            for each in host.docker.api.containers(all=True, filters={"label": project}):
                labels = each["Labels"]
                if labels[project] == SUPPLIED:
                    continue
                name = f"{labels[project]}_{labels[service].removeprefix(f'{labels[project]}_')}"
                for found in (running, there) if each["State"] == "running" else (there,):
                    found.setdefault(name, Counter())[host.name] += 1
        return running, there

    def settle(self, expected: Mapping[str, int], *, least_s: float = 0.0) -> Running:
        """Wait until so many containers of each service run, or nothing more comes of them.

        Those that end and start again and again do not prolong it.
        """
        fewest, less_s = 2 * sum(expected.values()) + 1, time.monotonic() + least_s
        while True:
            running, there = self.containers()
            missing = lacking(expected, running)
            left = missing.total() + lacking(expected, there).total()
            if left < fewest:
                fewest, less_s = left, max(less_s, time.monotonic())
            if not missing or time.monotonic() - less_s > QUIET_S:
                return running
            time.sleep(LOOK_S)

    def missing_names(self, stack: Stack) -> dict[str, list[str]]:
        """Return the names of neighbours that a service does not find."""
        found = {}
        for service, names in stack.neighbours().items():
            container = self._container(stack, service)
            if names and container is not None:
                try:
                    said = container.exec_run(["/missing", *names], user="0").output.decode()
                except docker.errors.APIError as error:  # it has just ended
                    said = f"({error.response.status_code if error.response else 0})"
                if said.strip():
                    said = said.replace(f"{stack.name}_", "STACK_")
                    found[service] = sorted(said.split())
        return found

    def _container(self, stack: Stack, service: str) -> Any:
        project, label = self.way.labels
        for host in self.lab.hosts:
            for name in (service, f"{stack.name}_{service}"):
                labels = [f"{project}={stack.name}", f"{label}={name}"]
                if there := host.containers(*labels):
                    return there[0]
        return None

    def tidy(self) -> None:
        """Remove the volumes that are left."""
        for host in self.lab.hosts:
            with contextlib.suppress(docker.errors.APIError):
                host.docker.volumes.prune(filters={"all": ["true"]})


def equip(host: Host, shared: Path, drivers: Sequence[str]) -> None:
    """Mount a folder as a network file system, and have the engine use its volume drivers.

    A Swarm places nothing on an engine that has not used the driver.
    """
    host.exec(["mount", "-t", "tmpfs", "none", SHARED])  # FUSE may want an empty folder
    host.exec(["bindfs", "-o", "subtype=glusterfs,allow_other", str(shared), SHARED])
    for name in drivers:
        host.docker.volumes.create("used", driver=name).remove()


def lacking(expected: Mapping[str, int], found: Running) -> Counter[str]:
    """Return how many containers of each service are missing."""
    return Counter(
        {
            name: count - found.get(name, Counter()).total()
            for name, count in expected.items()
            if found.get(name, Counter()).total() < count
        }
    )


def is_global(service: Mapping[str, Any]) -> bool:
    """Return whether a service has a container on each node that suits."""
    return "global" in ((service.get("deploy") or {}).get("mode") or "")


def replicas(service: Mapping[str, Any]) -> int:
    """Return how many containers a service shall have. All hosts have all labels."""
    deploy = service.get("deploy") or {}
    if not is_global(service):
        count = deploy.get("replicas")
        return 1 if count is None else int(count)
    constraints = "".join((deploy.get("placement") or {}).get("constraints") or ()).replace(" ", "")
    if "node.role==manager" in constraints or "node.hostname==" in constraints:
        return 1
    return HOSTS - ("node.role==worker" in constraints or "node.role!=manager" in constraints)


class Trial:
    """Some stacks that are deployed together: what was seen of them, step by step."""

    def __init__(self, scene: Scene, stacks: Sequence[Stack]) -> None:
        """Begin with nothing deployed."""
        self._scene = scene
        self._way = scene.way
        self._stacks = stacks
        self._refusals: dict[Stack, str] = {}
        self._services: dict[str, Mapping[str, Any]] = {}
        self._first: Running = {}
        self._missing: dict[Stack, dict[str, list[str]]] = {}
        self._why: dict[str, str] = {}
        self._away: dict[str, str] | None = None
        self._gone: Counter[str] | None = None

    def deploy(self) -> None:
        """Deploy the stacks, and look at them when all run or no more containers come."""
        for host in self._scene.lab.hosts:
            for volume in sorted(wanted(self._stacks, "volumes")):
                host.docker.volumes.create(volume)
        with ThreadPoolExecutor(CALLS_AT_ONCE) as pool:
            refusals = pool.map(self._way.deploy, self._stacks)
            self._refusals = dict(zip(self._stacks, refusals, strict=True))
            there = [stack for stack in self._stacks if not self._refusals[stack]]
            self._services = {
                f"{stack.name}_{service}": each
                for stack in there
                for service, each in stack.config["services"].items()
            }
            expected = {name: replicas(each) for name, each in self._services.items()}
            found = self._scene.settle(expected, least_s=BEGIN_S)
            # A command may fail when it has deployed: such a stack counts as refused.
            self._first = {name: found.get(name, Counter()) for name in self._services}
            self._why = self._reasons(lacking(expected, found))
            missing = pool.map(self._scene.missing_names, there)
            self._missing = dict(zip(there, missing, strict=True))

    def _reasons(self, missing: Counter[str]) -> dict[str, str]:
        found: dict[str, str] = {}
        for stack in self._stacks:
            if any(name.startswith(f"{stack.name}_") for name in missing):
                found |= self._way.reasons(stack)
        return {name: found.get(name, "") for name in missing}

    def lose_a_host(self) -> None:
        """Look at what runs when nothing more happens after the last host was lost."""
        lost = self._scene.lab.host(HOSTS)
        lost.power_off()
        expected = {
            name: before.total() - (before[lost.name] if is_global(self._services[name]) else 0)
            for name, before in self._first.items()
        }
        found = self._scene.settle(expected, least_s=BEGIN_S)
        self._away = self._reasons(lacking(expected, found))

    def get_it_back(self) -> None:
        """Look at what runs when the host is there again."""
        lost = self._scene.lab.host(HOSTS)
        with contextlib.suppress(LabError):  # its engine has much to clean up
            lost.boot()
        lost.start_engine()
        self._scene.equip(lost)
        self._way.join(lost)
        expected = {name: before.total() for name, before in self._first.items()}
        self._gone = lacking(expected, self._scene.settle(expected, least_s=BEGIN_S))

    def remove(self) -> None:
        """Remove the stacks, and wait until their containers have gone."""
        with ThreadPoolExecutor(CALLS_AT_ONCE) as pool:
            list(pool.map(self._way.remove, self._stacks))
        is_gone = lambda: not self._scene.containers()[0]  # noqa: E731
        wait_for(is_gone, "all is gone", deadline_s=GONE_LIMIT_S, poll_s=LOOK_S)
        self._scene.tidy()

    def rows(self) -> dict[str, Row]:
        """Return what was seen, by the paths of the stacks; nothing before a host was lost."""
        if self._away is None:
            return {}
        return {
            stack.path: {"refused": said} if said else self._row(stack, self._away)
            for stack, said in self._refusals.items()
        }

    def _row(self, stack: Stack, away: Mapping[str, str]) -> Row:
        names = {service: f"{stack.name}_{service}" for service in stack.config["services"]}
        found: Row = {
            "why": {key: self._why[name][:300] for key, name in names.items() if name in self._why},
            "names_missing": self._missing[stack],
            "away_without_a_host": {
                key: away[name][:300] for key, name in names.items() if name in away
            },
            "away_for_good": [key for key, name in names.items() if name in (self._gone or ())],
            "is_unfinished": self._gone is None,
        }
        running = {key: self._first[name].total() for key, name in names.items()}
        return {"running": running} | {key: value for key, value in found.items() if value}


def tried(
    scene: Scene, stacks: Sequence[Stack], keep: Callable[[str, Row], None], *, is_last: bool
) -> BaseException | None:
    """Deploy stacks, cut a host's power, and keep what was seen; return what ended it early."""
    trial = Trial(scene, stacks)
    steps = [trial.deploy, trial.lose_a_host, trial.get_it_back]
    print(f"- {len(stacks)} stacks, from {stacks[0].path}", file=sys.stderr, flush=True)
    try:
        for step in steps if is_last else (*steps, trial.remove):
            began_s = time.monotonic()
            step()
            took_s = time.monotonic() - began_s
            print(f"  {step.__name__}: {took_s:.0f} s", file=sys.stderr, flush=True)
            for path, row in trial.rows().items():
                keep(path, row)
    except (*FAILURES, KeyboardInterrupt) as error:
        print(f"  FAIL {error!r}"[:2000], file=sys.stderr, flush=True)
        if len(stacks) == 1 and not trial.rows():
            keep(stacks[0].path, {"failed": str(error)[:300]})
        return error
    return None


@contextlib.contextmanager
def scene_of(stacks: Sequence[Stack], way: str, shared: Path) -> Iterator[Scene]:
    """Make hosts that have what the stacks ask for."""
    labels: dict[str, list[str]] = {"node": [], "engine": []}
    for kind, key, value in sorted({label for stack in stacks for label in stack.labels}):
        labels[kind].append(f"{key}={value}")
    drivers = sorted({name for stack in stacks for name in stack.drivers()})
    with (
        Lab.up(HOSTS, images=(*ALL, STAY), engine={**ENGINE, "labels": labels["engine"]}) as lab,
        tempfile.TemporaryDirectory() as folder,
        contextlib.ExitStack() as running,
    ):
        volumes = tempfile.mkdtemp(prefix="volumes-", dir=shared)
        places = Path(folder), Path(volumes), Path(SHARED, Path(volumes).name)
        running.enter_context(serving(drivers, lab.hosts, *places))
        equipped = functools.partial(equip, shared=shared, drivers=drivers)
        for host in lab.hosts:
            equipped(host)
        made = running.enter_context(WAYS[way](lab, labels["node"], Path(folder)))
        made.supply(stacks)
        yield Scene(lab, made, equipped)


def chosen(
    folder: Path, only: Sequence[str], kept: Mapping[str, Row], ways: Sequence[str]
) -> list[str]:
    """Return the paths of the stacks to deploy, in order."""
    paths = sorted(
        str(path.relative_to(folder))
        for path in folder.rglob("*")
        if path.suffix in (".yml", ".yaml")
    )
    if only:
        return [path for path in paths if any(word in path for word in only)]
    return [path for path in paths if any(is_missing(kept, path, way) for way in ways)]


def deploy_all(given: argparse.Namespace, results: Results) -> None:
    """Deploy what was chosen; every record is kept at once."""
    with tempfile.TemporaryDirectory(prefix="stacks-") as scratch:
        folder, shared = Path(scratch, "stacks"), Path(scratch, "shared")
        shutil.copytree(given.stacks, folder)
        shared.mkdir()
        paths = chosen(given.stacks, given.only, results.records, given.ways)[: given.most]
        stacks = prepare(paths, folder, shared, ["host1", "host2"])
        for stack in stacks:
            told = {"swarm": {"refused": stack.refused}} if stack.refused else {}
            results.keep(stack.path, {"supplied": stack.supplied(), **told})
        for way in given.ways:
            todo = [
                stack
                for stack in stacks
                if not stack.refused
                and (given.only or is_missing(results.records, stack.path, way))
            ]
            deploy_by(way, todo, given.at_once, shared, results)


def deploy_by(
    way: str, stacks: Sequence[Stack], at_once: int, shared: Path, results: Results
) -> None:
    """Deploy stacks one way, many at a time; those that fail together are tried in halves."""
    batches = deque(stacks[start : start + at_once] for start in range(0, len(stacks), at_once))
    while batches:
        with scene_of(stacks, way, shared) as scene:
            failure = None
            while batches and failure is None:
                batch = batches.popleft()
                keep = lambda path, row: results.keep(path, {way: row})  # noqa: E731
                failure = tried(scene, batch, keep, is_last=not batches)
            if isinstance(failure, KeyboardInterrupt):
                raise failure
            left = [stack for stack in batch if is_missing(results.records, stack.path, way)]
            middle = len(left) // 2
            if failure is not None and len(batch) > 1:
                batches += [half for half in (left[:middle], left[middle:]) if half]


def main() -> int:
    """Deploy, keep and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--stacks", type=Path, required=True, metavar="FOLDER")
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME", help="parts of paths")
    parser.add_argument("--ways", nargs="+", choices=tuple(WAYS), default=tuple(WAYS))
    parser.add_argument("--at-once", type=int, default=STACKS_AT_ONCE, metavar="N", help="stacks")
    parser.add_argument("--most", type=int, metavar="N", help="stacks in this sitting")
    parser.add_argument("--into", type=Path, metavar="FILE", help="results that records go into")
    given = parser.parse_args()
    results = Results(given.into)
    # Shells let what they start in the background ignore it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):  # what was seen until then counts
        deploy_all(given, results)
    print(results.text(), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
