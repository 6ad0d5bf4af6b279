"""What every result says about its origin: command, commit, date, machine and load."""

from __future__ import annotations

import datetime
import os
import platform
import subprocess
import sys

__all__ = ["about", "etcd_version", "has_code_changed"]

# Results and documents change no measurement.
_CODE = (":/", ":(top,exclude)benchmarks/results", ":(top,exclude)*.md")


def has_code_changed(commit: str) -> bool:
    """Return whether the checkout's code differs from a commit, or git does not know the commit."""
    command = ["git", "diff", "--quiet", commit, "--", *_CODE]
    return subprocess.run(command, capture_output=True, check=False).returncode != 0


def about(name: str) -> dict[str, object]:
    """Return the command, commit, day, machine and load of a run, as JSON takes it.

    Ask before anything is measured: the load is what else the machine does.
    """
    described = subprocess.run(
        ["git", "describe", "--always", "--abbrev=12"],
        capture_output=True,
        text=True,
        check=False,
    )
    commit = described.stdout.strip()
    spec = sys.modules["__main__"].__spec__
    module = spec.name.removesuffix(".__main__") if spec else name
    return {
        "benchmark": name,
        "command": " ".join(["python", "-m", module, *sys.argv[1:]]),
        "commit": f"{commit}-dirty" if commit and has_code_changed("HEAD") else commit,
        "date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "machine": f"{platform.machine()}, {os.cpu_count()} cores",
        "kernel": platform.release(),
        "python": platform.python_version(),
        "load": round(os.getloadavg()[0], 2),
    }


def etcd_version() -> str:
    """Return what the installed etcd says it is."""
    said = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=False)
    return said.stdout.partition("\n")[0]
