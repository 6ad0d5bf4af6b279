"""Records what containers see of a project's local files, and compares two such records.

Each container lists its local mounts, as its own user. Then every service in turn appends a line
to each file and creates a file in each directory, wherever it can, and all list again. The second
listing therefore shows who may write where, and who sees the writes of whom. Of `secrets` and
`configs` from files, only the contents are compared.

dray's small read-only copies have no write bits, and their directories belong to root. That changes
nothing that a container can read or write, so such differences are counted separately.
"""

import contextlib
import shlex
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

from docker.models.containers import Container

from benchmarks.compatibility.projects.checkouts import Checkout
from benchmarks.compatibility.projects.stand_ins import STAND_IN

View = dict[str, str]
"""Mode, owner, link target and checksum, by path in the container."""
Views = dict[str, dict[str, list[View]]]
"""By stage, then by service; one view for each container."""

EXECS_MAX: Final = 4
_LIST: Final = """
{find} -exec stat -c '%n\t%A %u:%g' {{}} +
{find} -type l -exec sh -c 'for p; do echo "$p\t-> $(busybox readlink "$p")"; done' sh {{}} +
{find} -type f -exec busybox md5sum {{}} + | sed -E 's/^(.{{8}}).{{26}}(.*)/\\2\t\\1/'
"""
_WRITE: Final = """
{find} -type f -print | while IFS= read -r path; do echo {name} >>"$path"; done
{find} -type d -print | while IFS= read -r path; do echo >"$path/written-by-"{name}; done
"""


@dataclass(frozen=True, slots=True)
class Targets:
    """The paths in a service's containers: of local mounts, of other binds, and of secrets."""

    local: tuple[str, ...]
    foreign: tuple[str, ...]
    files: tuple[str, ...]
    read_only: tuple[str, ...]

    def is_read_only(self, path: str) -> bool:
        """Return whether the innermost local mount above a path is read-only."""
        above = (target for target in self.local if f"{path}/".startswith(f"{target.rstrip('/')}/"))
        return max(above, key=len, default="") in self.read_only

    def format_find(self) -> str:
        """Return the start of a `find` command that visits each local path once."""
        paths = {PurePosixPath(path) for path in (*self.local, *self.files)}
        roots = sorted(str(path) for path in paths if paths.isdisjoint(path.parents))
        pruned = [word for path in self.foreign for word in ("-path", path, "-prune", "-o")]
        return shlex.join(["find", "-H", *roots, *pruned])


def find_targets(checkout: Checkout) -> dict[str, Targets]:
    """Return the targets of the services that use local files."""
    targets = {}
    for name, service in sorted(checkout.config["services"].items()):
        binds = [mount for mount in service.get("volumes", ()) if mount["type"] == "bind"]
        local = tuple(mount["target"] for mount in binds if checkout.is_local(mount["source"]))
        foreign = tuple(mount["target"] for mount in binds if mount["target"] not in local)
        files = tuple(
            str(PurePosixPath(base, use.get("target") or use["source"]))
            for section, base in (("secrets", "/run/secrets"), ("configs", "/"))
            for use in service.get(section, ())
            if "file" in checkout.config[section][use["source"]]
        )
        read_only = tuple(mount["target"] for mount in binds if mount.get("read_only"))
        if local or files:
            targets[name] = Targets(local, foreign, files, read_only)
    return targets


def record_views(
    targets: Mapping[str, Targets], containers: Mapping[str, Sequence[Container]]
) -> Views:
    """Return what the containers see before and after all of them have written."""
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(EXECS_MAX) as pool:
        running = {
            name: [stack.enter_context(_keep_running(container)) for container in containers[name]]
            for name in targets
        }

        def list_service(name: str) -> list[View]:
            return [_list_files(container, targets[name]) for container in running[name]]

        before = dict(zip(targets, pool.map(list_service, targets), strict=True))
        for name, paths in targets.items():
            script = _WRITE.format(find=paths.format_find(), name=shlex.quote(name))
            _run_script(running[name][0], script)
        after = dict(zip(targets, pool.map(list_service, targets), strict=True))
    return {"at the start": before, "after the writes": after}


@contextlib.contextmanager
def _keep_running(container: Container) -> Iterator[Container]:
    """Yield the container, or if it has exited, another with its mounts and its user."""
    if container.status == "running":
        yield container
        return
    twin = container.client.containers.run(
        STAND_IN,
        detach=True,
        network_mode="none",
        user=container.attrs["Config"]["User"],
        volumes_from=[container.id],
    )
    try:
        yield twin
    finally:
        twin.remove(force=True)


def _run_script(container: Container, script: str) -> str:
    result = container.exec_run(["/bin/sh", "-c", f"PATH=/bin\n{script}\necho done"], stderr=False)
    output = result.output.decode(errors="replace")
    if not output.endswith("done\n"):
        raise OSError(f"cannot run a command in {container.name}: {output[-300:]}")
    return output.removesuffix("done\n")


def _list_files(container: Container, targets: Targets) -> View:
    facts: dict[str, list[str]] = {}
    for line in _run_script(container, _LIST.format(find=targets.format_find())).splitlines():
        path, _, fact = line.rpartition("\t")
        facts.setdefault(path, []).append(fact)
    return {path: " ".join(known[path in targets.files :]) for path, known in facts.items()}


def compare_views(
    expected: Views, actual: Views, targets: Mapping[str, Targets]
) -> tuple[list[str], list[str]]:
    """Return lines for the paths that differ: those that matter, and those of read-only copies."""
    differences: dict[tuple[str, str], str] = {}
    harmless: dict[tuple[str, str], str] = {}
    for stage, services in expected.items():
        for service, (compose, *_) in services.items():
            for view in actual[stage][service]:
                for path in sorted(compose.keys() | view.keys()):
                    wanted, seen = compose.get(path, "missing"), view.get(path, "missing")
                    if wanted == seen:
                        continue
                    is_copy = targets[service].is_read_only(path) and seen == _as_copy(wanted)
                    text = f"{service}, {stage}: {path} is {seen}; with Compose {wanted}"
                    (harmless if is_copy else differences).setdefault((service, path), text)
    return list(differences.values()), list(harmless.values())


def _as_copy(facts: str) -> str:
    mode, _, rest = facts.partition(" ")
    return "drwxr-xr-x 0:0" if mode == "drwxr-xr-x" else f"{mode.replace('w', '-')} {rest}"
