"""Builds the shop's images from Debian's packages, and the library that shifts clocks.

Each image has busybox, one program and the libraries that it links to: five engines load them on
every run. Everything is cached beside the lab's releases.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.lab import debian
from tests.lab.errors import LabUnavailable
from tests.lab.images import BUSYBOX, Image, image_archive
from tests.lab.process import program_path
from tests.lab.releases import made_once

SHOP: Final = Path(__file__).with_name("shop")
APP: Final = "dray-test/shop-app:1"
CADDY: Final = "dray-test/caddy:1"

_SUITE: Final = "bookworm"
_PACKAGES: Final = (
    *("busybox-static", "caddy", "libc-bin", "nginx", "postgresql-15", "python3"),
    *("python3-psycopg2", "python3-redis", "redis-server", "tzdata"),
)
_POSTGRES: Final = "usr/lib/postgresql/15"
# Tool on this machine: its Debian packages.
_TOOLS: Final = {
    "docker-registry": ["docker-registry"],
    "btrfs": ["btrfs-progs"],
    "restic": ["restic"],
    "gcc": ["gcc", "libc6-dev"],
    "mmdebstrap": ["mmdebstrap"],
}


def install_tools() -> None:
    """Install the packages that a run needs beyond those of the lab."""
    tools = [tool for tool in _TOOLS if not shutil.which(tool, path=program_path())]
    missing = [package for tool in tools for package in _TOOLS[tool]]
    if missing:
        debian.run_here(["apt-get", "install", "--yes", "--no-install-recommends", *missing])


def build_clock_shift() -> Path:
    """Return the compiled LD_PRELOAD library that shifts the wall clock."""
    source = Path(__file__).with_name("clock_shift.c")

    def compile_into(directory: Path) -> None:
        output = str(directory / "clock_shift.so")
        # C23, under the name that the GCC 13 of GitHub's runners knows too.
        flags = ("-std=gnu2x", "-O2", "-shared", "-fPIC")
        debian.run_here(["gcc", *flags, "-o", output, str(source), "-ldl"])

    return made_once(f"soak-clock-{_digest(source.read_text())}", compile_into) / "clock_shift.so"


def build_root() -> Path:
    """Return a directory with the packages unpacked; their programs run in a chroot."""
    return made_once(
        f"soak-{_SUITE}-{_digest(repr(_PACKAGES))}",
        lambda directory: debian.make(_SUITE, directory, _PACKAGES, variant="extract"),
    )


def build_archives() -> tuple[Path, Path]:
    """Return two archives for `docker load`: the images of every host, and the application."""
    root = build_root()
    return image_archive([BUSYBOX, *_infrastructure(root)]), image_archive([_application(root)])


def build_postgres_archive() -> Path:
    """Return an archive with PostgreSQL's image alone."""
    postgres, *_ = _infrastructure(build_root())
    return image_archive([postgres])


def _infrastructure(root: Path) -> list[Image]:
    programs = ("initdb", "pg_dump", "pg_isready", "postgres")
    postgres = _collect(
        root,
        [f"{_POSTGRES}/bin/{name}" for name in programs]
        + [f"{_POSTGRES}/lib/{name}.so" for name in ("dict_snowball", "plpgsql")],
        ["usr/share/postgresql/15/**/*", "usr/share/zoneinfo/UTC", "usr/share/zoneinfo/GMT"],
    )
    postgres["/bin/start-stop-daemon"] = root / "bin/busybox"
    postgres["/entrypoint"] = (SHOP / "postgres-entrypoint").read_text()
    path = f"PATH=/bin:/usr/bin:/usr/sbin:/{_POSTGRES}/bin"
    return [
        Image(
            "dray-test/postgres:1",
            postgres,
            {"Cmd": ["/entrypoint"], "Env": [path], "StopSignal": "SIGINT"},
        ),
        Image(
            "dray-test/redis:1",
            _collect(root, ["usr/bin/redis-server", "usr/bin/redis-cli"]),
            {"Env": [path]},
        ),
        Image(
            "dray-test/nginx:1",
            _collect(root, ["usr/sbin/nginx"]),
            {"Cmd": ["nginx"], "Env": [path], "StopSignal": "SIGQUIT"},
        ),
        Image(CADDY, _collect(root, ["usr/bin/caddy"]), {"Env": [path]}),
    ]


def _application(root: Path) -> Image:
    trees = ("usr/lib/python3.11", "usr/lib/python3/dist-packages")
    # Without bytecode every container would compile its imports, for seconds of CPU time.
    # -I: the test runner's PYTHONPYCACHEPREFIX would put it elsewhere.
    compile_all = ["chroot", str(root), "python3.11", "-I", "-m", "compileall", "-q"]
    debian.run_here([*compile_all, *(f"/{tree}" for tree in trees)], check=False)
    modules = [
        str(path.relative_to(root)) for tree in trees for path in (root / tree).rglob("*.so")
    ]
    files = _collect(root, ["usr/bin/python3", *modules])
    for tree in trees:
        # Bytecode next to no source is used without comparing dates, which the archive drops.
        for path in sorted((root / tree).rglob("__pycache__/*.pyc")):
            module = path.parent.parent / f"{path.name.split('.')[0]}.pyc"
            files[f"/{module.relative_to(root)}"] = path
    files["/app.py"] = (SHOP / "app.py").read_text()
    return Image(APP, files, {"Env": ["PATH=/bin:/usr/bin", "PYTHONUNBUFFERED=1"]})


def _collect(
    root: Path, programs: Sequence[str], patterns: Sequence[str] = ()
) -> dict[str, str | Path]:
    """Return programs of a root with their libraries, and the files that match the patterns."""
    loader = next(root.glob("lib/*/ld-linux*.so*"), None)
    if loader is None:
        raise LabUnavailable(f"{root} has no dynamic loader: remove it, and run again")
    paths = {f"/{program}" for program in programs}
    for program in sorted(paths):
        command = ["chroot", str(root), f"/{loader.relative_to(root)}", "--list", program]
        paths.update(word for word in debian.run_here(command).split() if word.startswith("/"))
    paths.update(
        f"/{path.relative_to(root)}"
        for pattern in patterns
        for path in root.glob(pattern)
        if path.is_file()
    )
    return {path: _resolve(root, path) for path in sorted(paths)}


def _resolve(root: Path, path: str) -> Path:
    """Return a file of a root; an absolute symbolic link must not lead to this machine's file."""
    file = root / path.lstrip("/")
    if file.is_symlink() and file.readlink().is_absolute():
        return _resolve(root, str(file.readlink()))
    return file


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
