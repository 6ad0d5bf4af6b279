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
    "joserfc", "psutil", "structlog",
)))
"""


def run_without_extras(code: str) -> subprocess.CompletedProcess[str]:
    """Run Python code as on a client-only installation."""
    command = [sys.executable, "-c", WITHOUT_EXTRAS + code]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.slow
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


@pytest.mark.parametrize(
    ("extra", "flags"),
    [
        ("node", "--scheduler=127.0.0.1:1 --name=n --advertise=127.0.0.1"),
        ("scheduler", "--etcd=http://127.0.0.1:1 --listen=127.0.0.1:2 --advertise=127.0.0.1:2"),
    ],
    ids=["node", "scheduler"],
)
def test_a_missing_dependency_names_the_extra(extra: str, flags: str, tmp_path) -> None:
    """The error is one line with the command that installs it, not a traceback."""
    arguments = [extra, "run", f"--data={tmp_path}", *flags.split()]
    done = run_without_extras(f"from dray.cli.app import main; sys.exit(main({arguments}, {{}}))")
    assert done.returncode == 1
    assert f"the {extra} cannot run: the Python module " in done.stderr
    assert f"pip install '.[{extra}]'" in done.stderr
    assert "Traceback" not in done.stderr


def test_native_windows_is_told_to_use_wsl() -> None:
    """Before anything imports a module that Windows lacks."""
    done = run_without_extras(
        "sys.platform = 'win32'\n"
        "sys.modules.update(dict.fromkeys(('fcntl', 'termios', 'pwd', 'grp', 'resource')))\n"
        "from dray.cli.__main__ import main; sys.exit(main())"
    )
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert "use WSL" in done.stderr


def test_grpcs_fork_handlers_are_off_before_it_is_loaded() -> None:
    """Its core reads the variable from the C library, and Compose files do not see it."""
    done = run_without_extras(
        "import ctypes, os; from dray.cli import __main__, app\n"
        "getenv = ctypes.CDLL(None).getenv; getenv.restype = ctypes.c_char_p\n"
        "name = b'GRPC_ENABLE_FORK_SUPPORT'\n"
        "app.main = lambda: print(getenv(name), name in os.environb, 'grpc' in sys.modules) or 0\n"
        "__main__.main()"
    )
    assert done.stdout == "b'0' False False\n", done.stderr


def test_all_commands_import_on_simulated_macos() -> None:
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
