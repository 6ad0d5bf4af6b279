"""Records what containers see of a project's local files, and compares two such records.

Each container lists its local mounts, as its own user. Then every service in turn appends a line
to each file and creates a file in each directory, wherever it can, and all list again. The second
listing therefore shows who may write where, and who sees the writes of whom. Of `secrets` and
`configs` from files, only the contents are compared. A job, whose container does not stay, lists
and writes when it runs.

dray's small read-only copies have no write bits, and their directories belong to root. That changes
nothing that a container can read or write, so such differences are counted separately.
"""

import shlex
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

from docker.models.containers import Container

from benchmarks.compatibility.projects.checkouts import Checkout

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


def format_job_script(name: str, targets: Targets) -> str:
    """Return the program of a service that others wait for: it lists, writes and exits."""
    script = (_LIST + _WRITE).format(find=targets.format_find(), name=shlex.quote(name))
    return f"PATH=/bin\nexec 2>/dev/null{script}exit 0"


def record_views(
    targets: Mapping[str, Targets],
    containers: Mapping[str, Sequence[Container]],
    job_logs: Mapping[str, str],
) -> Views:
    """Return what the containers see before and after all of them have written."""
    jobs = {n: [_parse_listing(job_logs[n], targets[n])] for n in targets if n in job_logs}
    names = [name for name in targets if name not in job_logs]

    def list_service(name: str) -> list[View]:
        script = _LIST.format(find=targets[name].format_find())
        return [_parse_listing(_run_script(c, script), targets[name]) for c in containers[name]]

    with ThreadPoolExecutor(EXECS_MAX) as pool:
        before = dict(zip(names, pool.map(list_service, names), strict=True))
        for name in names:
            script = _WRITE.format(find=targets[name].format_find(), name=shlex.quote(name))
            _run_script(containers[name][0], script)
        after = dict(zip(names, pool.map(list_service, names), strict=True))
    return {"at the start": jobs | before, "after the writes": after}


def _run_script(container: Container, script: str) -> str:
    result = container.exec_run(["/bin/sh", "-c", f"PATH=/bin\n{script}\necho done"], stderr=False)
    output = result.output.decode(errors="replace")
    if not output.endswith("done\n"):
        raise OSError(f"cannot run a command in {container.name}: {output[-300:]}")
    return output.removesuffix("done\n")


def _parse_listing(listing: str, targets: Targets) -> View:
    facts: dict[str, list[str]] = {}
    for line in listing.splitlines():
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
