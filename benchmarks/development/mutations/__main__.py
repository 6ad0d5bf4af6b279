"""Measures how many mutations of the pure cores the tests without root notice.

    python -m benchmarks.development.mutations [GROUP | FILE ...]

The mutations are mutmut's, plus a disabled `if`, and swaps of min/max and any/all. The first run
installs mutmut into .dev. The tests are collected once and traced once. Each mutant is then applied
in the memory of a forked process, which runs the tests that cover its statement, quick and varied
ones first, until one fails or the budget is spent. No source file is changed.

Read each survivor, and add a test for the rule that it breaks. A survivor may be false: a test
beyond the budget or outside the group's directories may kill it, and values that were computed
during imports are not mutated. Runs of whole groups are saved in .dev/mutations.json.
"""

from __future__ import annotations

import argparse
import datetime
import json
import os
import platform
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from benchmarks.development.mutations.mutants import CACHE, MUTMUT_VERSION, TOP
from benchmarks.development.mutations.pytest_plugin import Runner


class Group(NamedTuple):
    """Glob patterns of source files, and of their tests below tests/."""

    sources: tuple[str, ...]
    tests: tuple[str, ...]


GROUPS: Final = {
    "leases": Group(
        (
            "scheduler/features/volumes/core/leases.py",
            "node/fence/core.py",
            "scheduler/nodes/core/singleton_leases.py",
            "node/agent/core/leases.py",
        ),
        (
            "unit/scheduler/features/volumes/test_*.py",
            "unit/node/fence",
            "unit/scheduler/nodes/test_*lease*.py",
            "unit/node/agent/test_singletons.py",
            "unit/node/agent/test_*lease*.py",
            "property/test_volume_write_leases.py",
        ),
    ),
    "permissions": Group(
        (
            *(
                f"scheduler/access/core/{name}.py"
                for name in ("permissions", "*_rights", "visibility", "deploy_keys")
            ),
            "scheduler/features/credentials/core/oidc_rules.py",
        ),
        tuple(
            f"unit/scheduler/**/test_{name}.py"
            for name in (
                "permissions",
                "stream_revocation",
                "docker_socket_escalation",
                "tenant_visibility",
                "deploy_keys",
                "oidc_*",
            )
        ),
    ),
    "upgrades": Group(
        ("scheduler/features/upgrades/core/*.py", "host/upgrade/core.py"),
        (
            "unit/scheduler/features/upgrades",
            "unit/host/test_upgrade_*.py",
            "property/test_upgrades.py",
        ),
    ),
    "volumes": Group(
        (
            "scheduler/features/volumes/core/**/*.py",
            "scheduler/planning/reconcile/data/users.py",
            "scheduler/planning/reconcile/succession.py",
            "scheduler/planning/reconcile/data/database_servers.py",
            "scheduler/planning/reconcile/stale_guard.py",
            "scheduler/commands/core/rules/writers.py",
            "scheduler/commands/core/rules/volumes.py",
            "scheduler/planning/replication/*.py",
            "scheduler/nodes/core/conditions.py",
            "dray/cluster/backup_sizes.py",
            "dray/cluster/backup_instances.py",
        ),
        (
            "unit/scheduler/features/volumes",
            "unit/scheduler/commands/test_volume_*.py",
            "unit/scheduler/commands/test_name_and_port_ownership.py",
            "unit/scheduler/commands/test_single_volume_writer.py",
            "unit/scheduler/nodes/test_host_liveness.py",
            "unit/scheduler/planning/**/test_*data*.py",
            "unit/scheduler/planning/**/test_*volume*.py",
        ),
    ),
}
NOT_MUTATED: Final = (
    "docstrings, annotations, decorators, enum values, assertions, and the wording of messages "
    "(arguments of raised errors, f-strings, strings of several words)"
)
RESULTS: Final = TOP / ".dev" / "mutations.json"
KILLED_SHARE_MIN: Final = 0.9


def _expand(patterns: tuple[str, ...], directory: Path = TOP) -> list[str]:
    paths = {path for pattern in patterns for path in directory.glob(pattern)}
    return sorted(str(path.relative_to(TOP)) for path in paths if path.name != "__init__.py")


def _resolve(target: str) -> tuple[list[str], list[str]]:
    """Return the sources and the tests of a group, or of a file."""
    if group := GROUPS.get(target):
        return _expand(group.sources), _expand(group.tests, TOP / "tests")
    if not Path(target).is_file():
        sys.exit(f"{target} is neither a file nor one of the groups: {', '.join(GROUPS)}")
    path = os.path.relpath(Path(target).resolve(), TOP)
    tests = (group.tests for group in GROUPS.values() if path in _expand(group.sources))
    return [path], _expand(next(tests, ()), TOP / "tests")


def _run(sources: list[str], tests: list[str], options: argparse.Namespace) -> Runner:
    runner = Runner(sources, options.budget, only_survivors=options.survivors)
    with tempfile.TemporaryDirectory(prefix="dray-mutations-") as directory:
        os.environ["DOCKER_HOST"] = f"unix://{directory}/none"  # no mutant may reach an engine
        arguments = ["-qq", "--capture=sys", "--tb=short", f"--basetemp={directory}/tests"]
        if status := pytest.main([*arguments, *(str(TOP / test) for test in tests)], [runner]):
            sys.exit(status)
    return runner


def _save(name: str, summary: dict[str, object]) -> None:
    commit = subprocess.check_output(["git", "rev-parse", "--short=12", "HEAD"], cwd=TOP, text=True)
    groups = json.loads(RESULTS.read_text())["groups"] if RESULTS.exists() else {}
    groups[name] = {"commit": commit.strip(), "date": str(datetime.date.today()), **summary}
    results = {
        "benchmark": "mutations",
        "command": "python -m benchmarks.development.mutations",
        "machine": f"{platform.machine()}, {os.cpu_count()} cores",
        "python": platform.python_version(),
        "mutmut": MUTMUT_VERSION,
        "not_mutated": NOT_MUTATED,
        "groups": dict(sorted(groups.items())),
    }
    RESULTS.write_text(json.dumps(results, indent=2) + "\n")


def _measure(target: str, options: argparse.Namespace) -> bool:
    """Run a group or a file; return whether enough of its mutants were killed."""
    sources, tests = _resolve(target)
    if not (tests := options.tests or tests):
        sys.exit(f"{target} is in no group; name its tests with --tests")
    counts = _run(sources, tests, options).counts
    killed, total = map(sum, zip(*counts.values(), strict=True))
    share, cpu_s = killed / total if total else 1.0, round(sum(os.times()[:4]))
    print(f"== {target}: {killed}/{total} killed ({share:.1%}), {cpu_s} s of CPU time")
    if target in GROUPS and not options.survivors and not options.tests:
        files = {path: "{}/{}".format(*count) for path, count in counts.items()}
        times = {"budget_s": options.budget, "cpu_s": cpu_s}
        _save(target, {"killed": killed, "mutants": total, **times, "files": files})
    return share >= KILLED_SHARE_MIN


def main() -> int:
    """Return 1 if less than 90 % of a group or file were killed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("targets", nargs="*", default=list(GROUPS), help=f"{', '.join(GROUPS)}")
    parser.add_argument(
        "--budget", type=float, default=0.25, help="CPU seconds of tests per mutant"
    )
    parser.add_argument("--survivors", action="store_true", help="skip what earlier runs killed")
    parser.add_argument("--tests", action="append", help="a path to use instead of the group's")
    options = parser.parse_args()
    CACHE.mkdir(parents=True, exist_ok=True)
    print(f"Not mutated: {NOT_MUTATED}.", flush=True)
    has_failed = False
    for target in options.targets:
        if (pid := os.fork()) == 0:  # pytest can run only once in a process
            sys.exit(0 if _measure(target, options) else 1)
        has_failed |= os.waitpid(pid, 0)[1] != 0
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
