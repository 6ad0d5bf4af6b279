"""Builds and caches upstream releases that Debian does not package, for the `upstream` tests.

Go programs are compiled from their modules. Docker's CLI and runc come from conda-forge.
"""

import hashlib
import os
import pwd
import shutil
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.lab import debian
from tests.lab.cache import made_once
from tests.lab.errors import LabUnavailable
from tests.lab.process import program_path

__all__ = ["RECIPES", "build", "build_conda_python", "install_from_conda", "run_tool"]

BUILD_TIMEOUT_S: Final = 3600  # dockerd takes ten minutes on two busy cores
INSTALL_HINTS: Final = {
    "go": "install Go 1.27 or later",
    "micromamba": "install it as mamba's manual describes",
    "mvn": "install the package maven, and Java 17 or later",
    "npm": "install the package npm",
}


@dataclass(frozen=True, slots=True)
class Recipe:
    """The programs of one upstream release.

    Attributes:
        go_version: The version of the modules that contain `go_packages`.
        go_packages: The Go main package of each program, by program name.
        linker_flags: Passed to Go's linker.
        conda_packages: The conda-forge package of each program, by program name.
    """

    go_version: str = ""
    go_packages: Mapping[str, str] = field(default_factory=dict)
    linker_flags: str = ""
    conda_packages: Mapping[str, str] = field(default_factory=dict)


RECIPES: Final = {
    "docker-29": Recipe(
        "v2.0.0-beta.18",
        {name: f"github.com/moby/moby/v2/cmd/{name}" for name in ("dockerd", "docker-proxy")},
        "-X github.com/moby/moby/v2/dockerversion.Version=29.6.0",
        {
            "docker": "docker-cli==29.5.2",
            "docker-compose": "docker-compose==5.5.1",
            "runc": "runc==1.4.1",
        },
    ),
    "compose": Recipe(
        "v5.8.1",
        {"docker-compose": "github.com/docker/compose/v5/cmd"},
        "-X github.com/docker/compose/v5/internal.Version=v5.8.1",
    ),
    "sops-3.13": Recipe(conda_packages={"sops": "go-sops==3.13.1", "age-keygen": "age==1.3.1"}),
    "restic-0.18": Recipe(conda_packages={"restic": "restic==0.18.1", "weed": "seaweedfs==4.18"}),
    "traefik-3.7": Recipe(conda_packages={"traefik": "traefik==3.7.1"}),
    "oauth2-proxy-7.15": Recipe(conda_packages={"oauth2-proxy": "oauth2-proxy==7.15.1"}),
    "docker-cli-28": Recipe(conda_packages={"docker": "docker-cli==28.3.1"}),
    "docker-buildx": Recipe(conda_packages={"docker-buildx": "docker-buildx==0.34.1"}),
    "gitea-1.25": Recipe(conda_packages={"gitea": "gitea==1.25.5"}),
    "etcd-3.5": Recipe(
        "v3.5.37", {"etcd": "go.etcd.io/etcd/server/v3", "etcdutl": "go.etcd.io/etcd/etcdutl/v3"}
    ),
    "etcd-3.6": Recipe(
        "v3.6.8",
        {
            "etcd": "go.etcd.io/etcd/server/v3",
            "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
            "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
        },
    ),
    "caddy-2.11": Recipe("v2.11.9", {"caddy": "github.com/caddyserver/caddy/v2/cmd/caddy"}),
    "pebble-2.10": Recipe(
        "v2.10.3",
        {
            name: f"github.com/letsencrypt/pebble/v2/cmd/{name}"
            for name in ("pebble", "pebble-challtestsrv")
        },
    ),
}


def build(name: str) -> Path:
    """Return the directory with the programs of `RECIPES[name]`, building them on first use.

    Raises:
        LabUnavailable: A tool is missing, or a download or the compiler failed.
    """
    recipe = RECIPES[name]

    def make(directory: Path) -> None:
        if recipe.conda_packages:
            _install_conda_packages(recipe, directory)
        if recipe.go_packages:
            _compile_go_packages(recipe, directory)

    return made_once(f"{name}-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:12]}", make)


def build_conda_python() -> Path:
    """Return conda-forge's Python interpreter, installing it on first use.

    Raises:
        LabUnavailable: micromamba is missing, or the download failed.
    """

    def make(directory: Path) -> None:
        run_tool(
            *("micromamba", "create", "--yes", "--quiet", "--prefix", str(directory / "prefix")),
            *("--override-channels", "--channel", "conda-forge", "python=3.15"),
        )

    return made_once("conda-python-3.15", make) / "prefix/bin/python"


def install_from_conda(package: str, directory: Path) -> None:
    """Copy the program NAME of the conda-forge package `NAME==VERSION` into a directory."""
    _install_conda_packages(Recipe(conda_packages={package.partition("=")[0]: package}), directory)


def _compile_go_packages(recipe: Recipe, directory: Path) -> None:
    """Build in an empty module: `go install` refuses modules with `replace`, such as etcd's."""
    with tempfile.TemporaryDirectory() as module:
        run_tool("go", "-C", module, "mod", "init", "upstream")
        pinned = [f"{package}@{recipe.go_version}" for package in recipe.go_packages.values()]
        run_tool("go", "-C", module, "get", *pinned)
        for program, package in recipe.go_packages.items():
            flags = (f"-ldflags=-s -w {recipe.linker_flags}", "-o", str(directory / program))
            run_tool("go", "-C", module, "build", *flags, package)


def _install_conda_packages(recipe: Recipe, directory: Path) -> None:
    """Copy only the programs: they use the system's libc, and runc its libseccomp."""
    with tempfile.TemporaryDirectory() as temporary:
        prefix = Path(temporary, "prefix")
        run_tool(
            *("micromamba", "create", "--yes", "--quiet", "--no-deps", "--prefix", str(prefix)),
            *("--override-channels", "--channel", "conda-forge", *recipe.conda_packages.values()),
        )
        for program in recipe.conda_packages:
            shutil.copy(prefix / "bin" / program, directory)


def run_tool(tool: str, *arguments: str) -> None:
    """Run a build tool of this machine, or raise LabUnavailable if it is missing or fails."""
    if shutil.which(tool, path=program_path()) is None:
        raise LabUnavailable(f"{tool} is missing: {INSTALL_HINTS[tool]}")
    # Under sudo HOME is still the user's, whose caches must not get files that root owns.
    environment = {"CGO_ENABLED": "0", "HOME": pwd.getpwuid(os.geteuid()).pw_dir}
    debian.run_here([tool, *arguments], environment=environment, timeout_s=BUILD_TIMEOUT_S)
