"""Counts the applications that a tenant can deploy unchanged, and what the others need.

    python -m benchmarks.compatibility.tenant_apps DIRECTORY

DIRECTORY/list.tsv has one line per application: its name, its directory and the arguments of
`dray up`, separated by tabs. Files are loaded and checked as for a remote cluster; nothing runs.
"""

import argparse
import shlex
from collections import Counter
from dataclasses import replace
from pathlib import Path

from dray.compose import Loaded, LoadRequest, load
from dray.compose.mounts.local_mounts import LocalMountSources, replace_mounts_with_copies
from dray.compose.mounts.mount_plan import ClusterFacts, plan_mounts
from dray.deploy.local_files import read_mount_source
from dray.errors import DrayError
from dray.files import DiskFiles
from dray.names import RequestId
from dray.scheduler.access.core.policy.fields import find_needs
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.projects import ApplyRequest, apply_project
from dray.views import Role, User
from tests.support.builders import a_snapshot, an_id


def find_causes(directory: Path, arguments: str) -> set[str] | None:
    """Return the kinds of items that an application needs; None: no role can deploy it."""
    parser = argparse.ArgumentParser()
    for flag in ("-f", "--env-file", "--profile"):
        parser.add_argument(flag, action="append", default=[])
    args = parser.parse_args(shlex.split(arguments))
    request = LoadRequest(
        tuple(str(directory / name) for name in args.f),
        profiles=tuple(args.profile),
        environment=(("HOME", "/nonexistent"), ("PWD", str(directory)), ("USER", "root")),
        env_files=tuple(str(directory / name) for name in args.env_file) or None,
    )
    loaded = load(request, DiskFiles())
    if not isinstance(loaded, Loaded) or loaded.refusals:
        return None
    project_directory = str(Path(request.files[0]).parent)
    files = LocalMountSources(project_directory, read_mount_source, loaded.local_sources)
    plan = plan_mounts(loaded.project, loaded.config, files, ClusterFacts())
    project = replace_mounts_with_copies(loaded.project, files, plan.copied_mounts)
    needs = list(find_needs(project, project.name))
    causes = {need.text.partition("=")[0] for need in needs}
    tenant = User("ann", Role.TENANT, (project.name,), allowed=tuple(need.text for need in needs))
    snapshot = replace(a_snapshot(), users={tenant.name: tenant})
    call = WriteContext(RequestId(an_id(1)), 0.0, user=tenant.name)
    try:  # the scheduler's other rules, such as the ownership of names
        apply_project(snapshot, ApplyRequest(project), call)
    except DrayError as error:
        print(f"  {error.message}")
        causes.add("(other rules)")
    return causes


def main() -> None:
    """Print each application's causes, then the totals."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    root = parser.parse_args().directory.resolve()
    rows = [line.split("\t")[:3] for line in (root / "list.tsv").read_text().splitlines() if line]
    results = []
    for name, directory, arguments in rows:
        causes = find_causes(root / directory, arguments)
        if causes is None:
            print(f"{name}: refused for every role")
        else:
            print(f"{name}: {', '.join(sorted(causes)) or 'ok'}")
            results.append(causes)
    print(
        f"\n{len(results)} of {len(rows)} load; a tenant deploys {results.count(set())} unchanged"
    )
    print(f"{'item':<20}{'needed by':>10}{'deployable with all so far':>28}")
    allowed = set()
    for cause, count in Counter(
        cause for causes in results for cause in sorted(causes)
    ).most_common():
        allowed.add(cause)
        print(f"{cause:<20}{count:>10}{sum(causes <= allowed for causes in results):>28}")


if __name__ == "__main__":
    main()
