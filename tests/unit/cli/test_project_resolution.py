"""Each verb finds the project that the same flags have made `up` start."""

from __future__ import annotations

import argparse
import io
from pathlib import Path

import pytest

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.base.targets import (
    load_declared_services,
    parse_replica,
    project_from_flags,
    resolve_project,
)
from dray.cli.parser.aliases import expand_aliases
from dray.cli.parser.builder import build_parser
from dray.errors import UsageError

BY_PROJECT = {
    "down": (),
    "logs": (),
    "restart": (),
    "ps": (),
    "events": (),
    "top": (),
    "scale": ("web=1",),
    "exec": ("web", "ls"),
    "cp": ("web:/a", "b"),
    "explain": ("web",),
    "history": ("web",),
    "diff": ("web",),
    "revert": ("web",),
}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A project whose name depends on variables."""
    (tmp_path / "compose.yaml").write_text(
        "name: ${P:-dev}\nservices: {web: {image: x, profiles: [debug]}}\n"
    )
    (tmp_path / "prod.env").write_text("P=shop\n")
    return tmp_path


def _context() -> Context:
    return Context(CliSettings.load({}, {}), io.StringIO(), io.StringIO())


@pytest.mark.parametrize("verb", BY_PROJECT)
def test_the_project_name_is_resolved_from_project_directory_and_env_file_flags(
    folder: Path, verb: str
) -> None:
    """`down` with the variables of `up` ends what that has started, and not another project."""
    flags = ["--project-directory", str(folder), "--env-file", str(folder / "prod.env")]
    arguments = [*flags, "--profile", "debug", verb, *BY_PROJECT[verb]]
    given, rest = build_parser().parse_known_args(expand_aliases(arguments))
    assert (given.verb, rest) == (verb, [])
    assert resolve_project(given, _context()) == "shop"
    assert project_from_flags(given, _context()) == "shop"


def test_ps_selects_a_project_only_with_dash_p_not_from_a_compose_file_in_the_cwd(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`ps` alone lists all projects, also beside a Compose file; a profile names none."""
    monkeypatch.chdir(folder)
    for arguments, project in (([], ""), (["--profile", "x"], ""), (["-p", "other"], "other")):
        given, _ = build_parser().parse_known_args(["ps", *arguments])
        assert project_from_flags(given, _context()) == project


def test_a_replica_is_named_without_loading_the_services_unless_the_name_is_in_doubt(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A misspelled variable still gets its warning, and a malformed file its error."""
    monkeypatch.chdir(folder)

    def parse(*flags: str) -> tuple[argparse.Namespace, Context, str]:
        args, _ = build_parser().parse_known_args(["exec", *flags, "web", "ls"])
        context = _context()
        return args, context, parse_replica("web", args, context).project

    args, context, project = parse("--env-file", "prod.env")
    assert (project, "canonical" in args) == ("shop", False)
    assert list(load_declared_services(args, context)) == ["web"]
    with pytest.raises(UsageError, match="has errors"):
        parse("-f", "compose.yaml", "-f", "missing.yaml")
    (folder / ".env").write_text("COMPOSE_PROJECTNAME=shop\n")
    _, context, project = parse()
    assert (project, "COMPOSE_PROJECTNAME" in context.err.getvalue()) == ("dev", True)
    (folder / ".env").unlink()
    (folder / "compose.yaml").write_text("services: [")
    with pytest.raises(UsageError, match="has errors"):
        parse()
