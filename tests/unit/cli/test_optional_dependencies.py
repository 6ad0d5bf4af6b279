"""The command works without the daemons' dependencies, and names the extra that it lacks."""

from __future__ import annotations

import subprocess
import sys
from typing import Final

import pytest

# A None in `sys.modules` makes the import fail as if the module were not installed.
WITHOUT_EXTRAS: Final = """
import sys
sys.modules.update(dict.fromkeys((
    "acme", "cronsim", "dns", "grpc_health", "grpc_reflection", "numpy", "prometheus_client",
    "jwt", "psutil", "pydantic", "pydantic_settings", "structlog",
)))
"""


def run_without_extras(code: str) -> subprocess.CompletedProcess[str]:
    """Run Python code as on a client-only installation."""
    command = [sys.executable, "-c", WITHOUT_EXTRAS + code]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_modules_import_without_extras() -> None:
    """So the preflight checks can report what is missing, and a worker needs no numpy."""
    done = run_without_extras(
        "import importlib, pkgutil\n"
        "for name in ('dray.cli', 'dray.host', 'dray.docker_api'):\n"
        "    path = importlib.import_module(name).__path__\n"
        "    for found in pkgutil.walk_packages(path, name + '.'):\n"
        "        importlib.import_module(found.name)\n"
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("extra", ["node", "scheduler"])
def test_a_missing_dependency_names_the_extra(extra: str) -> None:
    """The error is one line with the command that installs it, not a traceback."""
    done = run_without_extras(
        f"from dray.cli.app import main; sys.exit(main(['{extra}', 'config'], {{}}))"
    )
    assert done.returncode == 1
    assert f"the {extra} cannot run: the Python module " in done.stderr
    assert f"pip install '.[{extra}]'" in done.stderr
    assert "Traceback" not in done.stderr


def test_all_commands_import_without_linux() -> None:
    """tests/e2e/commands/test_not_linux.py runs the everyday ones."""
    done = run_without_extras(
        "from tests.support.run_as_on_macos import pretend; pretend()\n"
        "import importlib, pkgutil\n"
        "for name in ('dray.cli.commands', 'dray.cli.workflows.remote',"
        " 'dray.client', 'dray.deploy'):\n"
        "    path = importlib.import_module(name).__path__\n"
        "    for found in pkgutil.walk_packages(path, name + '.'):\n"
        "        importlib.import_module(found.name)\n"
    )
    assert done.returncode == 0, done.stderr
