"""Runs build tools, and caches their results in one directory for all checkouts."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).resolve().parent
CHECKOUT: Final = HERE.parents[1]
DIST: Final = CHECKOUT / "dist"
UV: Final = Path(sys.executable).with_name("uv")
MACHINES_BY_ARCHITECTURE: Final = {"amd64": "x86_64", "arm64": "aarch64"}
PYTHON: Final = "python3.13"
SITE_PACKAGES: Final = f"lib/{PYTHON}/site-packages"
TOOL_TIMEOUT_S: Final = 3600


class BuildError(Exception):
    """The build cannot continue; the message says why."""


def report(text: str) -> None:
    """Print a progress line."""
    print(f"bundle: {text}", file=sys.stderr, flush=True)


def run(*command: str | Path, cwd: Path = CHECKOUT, env: Mapping[str, str] | None = None) -> str:
    """Run a tool with additional environment variables, and return its output."""
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env={**os.environ, "LC_ALL": "C.UTF-8", **(env or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=TOOL_TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BuildError(f"cannot run {command[0]}: {error}") from error
    if done.returncode:
        words = " ".join(map(str, command))[:200]
        raise BuildError(f"{words} failed:\n{(done.stdout + done.stderr)[-3000:]}")
    return done.stdout


def find_cache_directory() -> Path:
    """Return $DRAY_BUNDLE_CACHE, or root's or the user's cache."""
    parent = Path("/var/cache") if os.geteuid() == 0 else Path.home() / ".cache"
    return Path(os.environ.get("DRAY_BUNDLE_CACHE") or parent / "dray-bundle").absolute()


def build_once(name: str, inputs: object, build: Callable[[Path], None]) -> Path:
    """Return the cached directory for these inputs; `build` fills it the first time."""
    key = hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]
    directory = find_cache_directory() / f"{name}-{key}"
    directory.parent.mkdir(parents=True, exist_ok=True)
    with Path(f"{directory}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            report(f"preparing {name}")
            partial = Path(f"{directory}.partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            build(partial)
            partial.rename(directory)
    return directory


def copy_file(source: Path, target: Path) -> None:
    """Copy a file with its mode, following links, and create the target's directory."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def write_file(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    """Write a file, and create its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)


def list_files(directory: Path) -> dict[str, Path]:
    """Return all files below a directory, by relative path."""
    paths = (Path(parent, name) for parent, _, names in os.walk(directory) for name in names)
    return {str(path.relative_to(directory)): path for path in paths}
