"""Every project in examples/ loads without a warning, and is listed with a README."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from dray.cli.app import main
from tests.conventions import tree
from tests.tools.manual import metrics

EXAMPLES: Final = tree.TOP / "examples"
PROJECTS: Final = sorted(path.parent for path in EXAMPLES.glob("*/compose.yaml"))
VARIANTS: Final = [
    pytest.param(project, env_file, id=f"{project.name}-{env_file.stem}")
    for project in PROJECTS
    for env_file in sorted(project.glob("*.env")) or [Path("/dev/null")]
]


@pytest.mark.parametrize(("project", "env_file"), VARIANTS)
def test_an_example_loads_without_warnings(
    project: Path, env_file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """`dray config --check` reports nothing that is refused, ignored or risky."""
    files = ["-f", str(project / "compose.yaml"), "--env-file", str(env_file)]
    names = ("DB_PASSWORD", "CLIENT_SECRET", "COOKIE_SECRET", "OAUTH2_PROXY_IMAGE")
    variables = dict.fromkeys(names, "example")
    status = main(["config", "--check", *files], {"HOME": str(tmp_path), **variables})
    assert (status, capsys.readouterr().err) == (0, "")


def test_the_examples_readme_links_to_every_example() -> None:
    """The index links to the README of each project; another test checks that links resolve."""
    index = (EXAMPLES / "README.md").read_text()
    assert PROJECTS
    assert [path.name for path in PROJECTS if f"({path.name}/README.md)" not in index] == []


def test_the_monitoring_example_queries_only_metrics_that_exist() -> None:
    """`benchmarks.cluster.prometheus_cost` checks that they have data in a real Prometheus."""
    families = (*metrics.collect_node(), *metrics.collect_scheduler())
    text = "".join(
        (EXAMPLES / "monitoring" / name).read_text() for name in ("rules.yml", "dashboard.json")
    )
    queried = set(re.findall(r"\b(?:dray|container|machine)_\w+", text))
    assert queried
    assert queried - set(map(metrics.format_name, families)) == set()
