"""The file systems of hosts of other Debian releases, and how they are made.

The packages are unpacked and not configured: that takes a third of the time, and what scripts would
have done for the few files that hosts need is done in `_finish`. The daemon under test runs there
on the Python that the bundle pins, because a release's own is too old for dray.
"""

import contextlib
import hashlib
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from dray.bundle.builder.tree import PINS, PYTHON, SITE_PACKAGES
from tests.lab import debian, upstream
from tests.lab.cache import cache_directory, made_once
from tests.lab.errors import LabUnavailable
from tests.lab.pinned_python import unpack_python

__all__ = [
    "CHECKOUT",
    "DOCKER_29",
    "DOCKER_29_SETTINGS",
    "SUITES",
    "cache_directory",
    "made_once",
    "main",
    "newest",
    "python_prefix",
    "root_of",
]

CHECKOUT: Final = Path(__file__).resolve().parents[2]
SUITES: Final[tuple[str, ...]] = ("bookworm", "trixie", "sid")
DOCKER_29: Final = "docker29"  # sid with upstream's Docker; made on request only, never in CI
# The default of a new installation, which the lab's storage driver would switch off.
DOCKER_29_SETTINGS: Final = {"features": {"containerd-snapshotter": True}}
PACKAGES: Final = (
    "btrfs-progs",
    *("conntrack", "docker.io", "etcd-client", "etcd-server", "iproute2", "iptables", "kmod"),
    *("libstdc++6", "mount", "netbase", "nftables", "procps", "python3", "tmux", "ufw"),
    *("wireguard-go", "wireguard-tools"),
)
# Copied from this machine into the Docker 29 root. Other releases of Pebble have other flags.
E2E_FILES: Final = (
    *("usr/bin/pebble", "usr/bin/pebble-challtestsrv"),
    "etc/ssl/certs/ca-certificates.crt",
)
FORMAT: Final = "3"  # part of the key: raise it when what is made below changes
COMPILE: Final = "python3 -I -m compileall -q -x /tests?/ /usr/lib/python3.*"


def root_of(suite: str) -> Path:
    """Return the root of a release, made now (in about a minute) or found in the cache.

    Raises:
        LabUnavailable: It cannot be made here; the message says why.
    """
    if suite == DOCKER_29:
        programs = upstream.build("docker-29")
        key = _key(repr((FORMAT, PACKAGES, E2E_FILES, programs.name)))
        return made_once(f"{suite}-{key}", lambda root: _make_docker_root(programs, root))
    text = repr((FORMAT, suite, PACKAGES))
    return made_once(f"{suite}-{_key(text)}", lambda folder: _make_root(suite, folder))


def newest() -> str:
    """Return the newest release that can be made here: an archive may refuse one."""
    for suite in reversed(SUITES[1:]):
        with contextlib.suppress(LabUnavailable):
            root_of(suite)
            return suite
    return SUITES[0]


def python_prefix() -> Path:
    """Return the prefix of a Python that runs on every release, and has the daemons' packages.

    Raises:
        LabUnavailable: It cannot be installed; the message says why.
    """
    files = (CHECKOUT / "pyproject.toml", CHECKOUT / "requirements.lock", PINS / "conda.lock")
    given = "".join(file.read_text() for file in files)
    return made_once(f"{PYTHON}-{_key(FORMAT + given)}", _make_python)


def main(*suites: str) -> int:
    """Make what hosts of these releases (default: all) need, and name those that cannot be had."""
    suites = suites or SUITES
    with ThreadPoolExecutor() as pool:
        missing = dict(zip(suites, pool.map(_reason_against, suites), strict=True))
    for suite, reason in missing.items():
        if reason:
            print(f"note: tests run without hosts of {suite}: {reason}")
    return int(all(missing.values()))


def _reason_against(suite: str) -> str:
    """Make what hosts of a release need; return why not, or ""."""
    try:
        root_of(suite)
        python_prefix()
    except LabUnavailable as error:
        return str(error)
    return ""


def _key(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _make_root(suite: str, folder: Path, *extra_packages: str) -> None:
    debian.make(suite, folder, ("?essential", *PACKAGES, *extra_packages), variant="extract")
    _finish(folder)
    # ufw is written in Python, and would otherwise compile its modules on each new host.
    debian.run_here(["chroot", str(folder), "sh", "-c", COMPILE], check=False)


def _make_docker_root(programs: Path, root: Path) -> None:
    """Make sid's root with what the e2e tests run on hosts, and replace its Docker programs."""
    _make_root("sid", root, "curl")
    for path in E2E_FILES:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(Path("/", path), root / path)
    for program in programs.iterdir():
        for directory in ("usr/bin", "usr/sbin"):
            (root / directory / program.name).unlink(missing_ok=True)
        (root / "usr/bin" / program.name).hardlink_to(program)
    plugins = root / "usr/libexec/docker/cli-plugins"
    plugins.mkdir(parents=True, exist_ok=True)
    (plugins / "docker-compose").symlink_to("/usr/bin/docker-compose")


def _finish(root: Path) -> None:
    """Do what the packages' scripts do for the files that hosts need."""
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    for file in [*root.glob("usr/share/ufw/*.rules"), root / "usr/share/ufw/ufw.conf"]:
        shutil.copy(file, root / "etc/ufw")
    links = {"usr/bin/awk": "mawk", "var/run": "/run"}
    for tool in ("iptables", "ip6tables"):
        for part in ("", "-save", "-restore"):
            links[f"usr/sbin/{tool}{part}"] = "xtables-nft-multi"
    shutil.rmtree(root / "var/run", ignore_errors=True)
    for path, target in links.items():
        (root / path).unlink(missing_ok=True)
        (root / path).symlink_to(target)
    for name in ("mnt", "opt", "srv"):
        (root / name).mkdir(exist_ok=True)


def _make_python(prefix: Path) -> None:
    """Install Python and the packages, and compile them, or each daemon on each host would."""
    unpack_python(prefix)
    python = str(prefix / "bin" / PYTHON)
    debian.run_here(
        [
            *(str(Path(sys.prefix) / "bin/uv"), "pip", "install", "--quiet", "--only-binary=:all:"),
            *("--python", python, "--target", str(prefix / SITE_PACKAGES)),
            *("-r", str(CHECKOUT / "pyproject.toml"), "--extra", "all"),
            *("-c", str(CHECKOUT / "requirements.lock")),
            *("pydantic-settings", "pyjwt"),  # for the daemons of earlier commits
        ]
    )
    compile_all = ("-I", "-m", "compileall", "-q", "-j", "0", "-x", "/tests?/")
    debian.run_here([python, *compile_all, str(prefix / "lib" / PYTHON)], check=False)
