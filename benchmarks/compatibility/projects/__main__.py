"""Deploys whole Compose projects from a laptop to three nodes, and compares them with Compose.

    python -m benchmarks.compatibility.projects DIRECTORY [--only NAME…] [--into FILE]

DIRECTORY/list.tsv has one line per project, separated by tabs: its name, its directory, the
arguments that its README gives to `docker compose`, its repository and its commit. The projects
are prepared as their READMEs say; DIRECTORY/home is the user's home directory. Run it as root.

No program of a project runs: `stand_ins` lists what is replaced. A project passes if `dray up`
succeeds, every service runs, and the containers see what they see under Compose (`views`).
Compose's side is recorded once in `--cache`; delete a project's file there after changing it.
"""

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from docker.errors import APIError

from benchmarks.cluster.node_failure_scenarios import as_json
from benchmarks.compatibility.projects.checkouts import (
    Checkout,
    Project,
    copy_project,
    read_projects,
)
from benchmarks.compatibility.projects.deployers import Deployer, start_compose, start_dray
from benchmarks.compatibility.projects.stand_ins import make_image
from benchmarks.compatibility.projects.views import compare_views, find_targets
from benchmarks.support.provenance import about
from tests.e2e.cluster import Failed
from tests.lab import LabError

COMMAND: Final = "python -m benchmarks.compatibility.projects DIRECTORY --into FILE"
DIFFERENCES_SHOWN_MAX: Final = 8
ERROR_CHARACTERS_MAX: Final = 800

Record = dict[str, Any]


def observe(deployer: Deployer, checkout: Checkout) -> Record:
    """Deploy a checkout and delete it; return its views, or the error that prevented them."""
    started_s = time.monotonic()
    targets = find_targets(checkout)
    record: Record = {
        "services": len(checkout.config["services"]),
        "local_mounts": sum(len(paths.local) for paths in targets.values()),
    }
    try:
        record["views"], record["nodes_used"] = deployer.observe(checkout)
    except (Failed, LabError, APIError, OSError) as error:
        record["error"] = str(error).strip()[-ERROR_CHARACTERS_MAX:]
    shutil.rmtree(checkout.root)
    outcome = record.get("error", "deployed")
    print(f"{checkout.root.name}, {time.monotonic() - started_s:.0f} s: {outcome}", file=sys.stderr)
    return record


def judge(project: Project, checkout: Checkout, reference: Record, record: Record) -> Record:
    """Return a project's result."""
    result = {"repository": project.repository, "commit": project.commit}
    result |= {"directory": project.directory, "arguments": project.arguments}
    result |= {key: value for key, value in record.items() if key != "views"}
    if "error" in record:
        return result | {"passed": False}
    differences, harmless = compare_views(
        reference["views"], record["views"], find_targets(checkout)
    )
    views = [view for group in record["views"]["at the start"].values() for view in group]
    result |= {"paths_compared": sum(map(len, views)), "passed": not differences}
    result["differences_of_read_only_copies"] = len(harmless)
    if differences:
        result["differences"] = len(differences)
        result["first_differences"] = differences[:DIFFERENCES_SHOWN_MAX]
    return result


def summarize(origin: Record, results: dict[str, Record]) -> str:
    """Return the results as JSON, with their totals."""
    summary = {
        "projects": len(results),
        "deployed": sum("error" not in result for result in results.values()),
        "passed": sum(result["passed"] for result in results.values()),
        "identical": sum(
            result["passed"] and not result["differences_of_read_only_copies"]
            for result in results.values()
        ),
    }
    return as_json({**origin, "summary": summary, "projects": dict(sorted(results.items()))})


def measure(args: argparse.Namespace, projects: Sequence[Project], scratch: Path) -> None:
    """Record what the cache lacks of Compose, then deploy with dray and print the results."""
    corpus, origin = args.directory.resolve(), about("projects") | {"command": COMMAND}
    checkouts = {p: copy_project(corpus, p, scratch / f"dray-{p.name}") for p in projects}
    image = make_image(checkout.config for checkout in checkouts.values())
    cached = {project: args.cache / f"{project.name}-{project.commit}.json" for project in projects}
    if missing := [project for project in projects if not cached[project].exists()]:
        with start_compose(image) as compose:
            for project in missing:
                checkout = copy_project(corpus, project, scratch / f"compose-{project.name}")
                record = observe(compose, checkout)
                if "error" not in record:
                    cached[project].write_text(json.dumps(record))
    if failed := [project.name for project in projects if not cached[project].exists()]:
        sys.exit(f"Compose cannot deploy {', '.join(failed)}")
    if args.record_only:
        return
    results = (
        json.loads(args.into.read_text())["projects"] if args.into and args.into.exists() else {}
    )
    with start_dray(image, hidden=(corpus, scratch)) as dray:
        for project, checkout in checkouts.items():
            reference = json.loads(cached[project].read_text())
            result = judge(project, checkout, reference, observe(dray, checkout))
            results[project.name] = result | {"dray_commit": origin["commit"]}
            for line in result.get("first_differences", ()):
                print(f"  {line}", file=sys.stderr)
            if args.into:
                args.into.write_text(summarize(origin, results))
    print(summarize(origin, results), end="")


def main() -> None:
    """Run the benchmark on the selected projects."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME")
    parser.add_argument("--into", type=Path, metavar="FILE", help="add the results to this file")
    parser.add_argument("--cache", type=Path, default=Path(".dev/projects"), metavar="DIRECTORY")
    parser.add_argument("--record-only", action="store_true", help="only fill the cache")
    args = parser.parse_args()
    projects = {project.name: project for project in read_projects(args.directory)}
    if unknown := set(args.only) - projects.keys():
        parser.error(f"list.tsv does not have {', '.join(sorted(unknown))}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the lab is removed
    args.cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="projects-") as scratch:
        try:
            measure(args, [projects[name] for name in args.only or projects], Path(scratch))
        finally:
            for log in Path(scratch).glob("*.log"):  # the output of the commands
                shutil.copy(log, args.cache)


if __name__ == "__main__":
    main()
