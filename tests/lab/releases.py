"""The file systems of hosts of other Debian releases, and how they are made.

The packages are unpacked and not configured: that takes a third of the time, and what scripts would
have done for the few files that hosts need is done in `_finish`. The daemon under test runs there
on the release's own Python, with the packages that the lock names for that version.
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.lab import debian
from tests.lab.errors import LabUnavailable
from tests.lab.images import CACHE_DIRECTORY

__all__ = [
    "CHECKOUT",
    "SUITES",
    "cache_directory",
    "made_once",
    "main",
    "newest",
    "packages_for",
    "python_of",
    "root_of",
]

CHECKOUT: Final = Path(__file__).resolve().parents[2]
SUITES: Final[tuple[str, ...]] = ("bookworm", "trixie", "sid")
PACKAGES: Final = (
    *("conntrack", "docker.io", "etcd-client", "etcd-server", "iproute2", "iptables", "kmod"),
    *("libstdc++6", "mount", "netbase", "nftables", "procps", "python3", "tmux", "ufw"),
)
FORMAT: Final = "3"  # part of the key: raise it when what is made below changes
AGE_MAX_S: Final = 30 * 86_400  # then the release has moved on, and its root is recreated
# Runs in a mount namespace of its own: compiles a folder with a root's Python, which differs from
# the machine's.
COMPILE: Final = """
mount --bind "$1" "$2/mnt"
exec chroot "$2" python3 -I -m compileall -q -j 0 -x /tests?/ /mnt
"""


def cache_directory() -> Path:
    """Return where roots are kept: below DRAY_LAB_CACHE, or the place of the lab's images."""
    return Path(os.environ.get("DRAY_LAB_CACHE", CACHE_DIRECTORY)) / "releases"


def root_of(suite: str) -> Path:
    """Return the root of a release, made now (in about a minute) or found in the cache.

    Raises:
        LabUnavailable: It cannot be made here; the message says why.
    """
    text = repr((FORMAT, suite, PACKAGES))
    return made_once(f"{suite}-{_key(text)}", lambda folder: _make_root(suite, folder))


def newest() -> str:
    """Return the newest release that can be made here: an archive may refuse one."""
    for suite in reversed(SUITES[1:]):
        with contextlib.suppress(LabUnavailable):
            root_of(suite)
            return suite
    return SUITES[0]


def python_of(root: Path) -> str:
    """Return the version of a root's Python, such as "3.13"."""
    return (root / "usr/bin/python3").readlink().name.removeprefix("python")


def packages_for(root: Path) -> Path:
    """Return a folder with the Python packages that the daemons need, for the Python of a root.

    Raises:
        LabUnavailable: They cannot be installed; the message says why.
    """
    version = python_of(root)
    given = "".join(
        (CHECKOUT / name).read_text() for name in ("pyproject.toml", "requirements.lock")
    )
    return made_once(
        f"python{version}-{_key(FORMAT + given)}", lambda folder: _make_packages(root, folder)
    )


def main() -> int:
    """Make what hosts of all releases need, and say which of them this machine cannot have."""
    with ThreadPoolExecutor() as pool:
        missing = dict(zip(SUITES, pool.map(_reason_against, SUITES), strict=True))
    for suite, reason in missing.items():
        if reason:
            print(f"note: tests run without hosts of {suite}: {reason}")
    return int(all(missing.values()))


def _reason_against(suite: str) -> str:
    """Make what hosts of a release need; return why not, or ""."""
    try:
        packages_for(root_of(suite))
    except LabUnavailable as error:
        return str(error)
    return ""


def _key(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def made_once(name: str, make: Callable[[Path], None]) -> Path:
    """Return a folder of the cache; whoever asks meanwhile waits until it is whole."""
    cache = cache_directory()
    cache.mkdir(parents=True, exist_ok=True)
    path, fresh = cache / name, cache / f"{name}.new"
    with (cache / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if path.exists() and _age_s(path) < AGE_MAX_S:
            return path
        shutil.rmtree(fresh, ignore_errors=True)  # of a run that was killed
        fresh.mkdir()
        make(fresh)
        os.utime(fresh)
        if path.exists():  # hosts may run on the old one: it goes when it is twice as old
            path.rename(cache / f"{name}.{int(path.stat().st_mtime)}")
        fresh.rename(path)
    for other in cache.iterdir():
        # One that is being made has the dates of its packages.
        if other.is_dir() and other.suffix != ".new" and _age_s(other) > 2 * AGE_MAX_S:
            shutil.rmtree(other, ignore_errors=True)
    return path


def _age_s(path: Path) -> float:
    return time.time() - path.stat().st_mtime


def _make_root(suite: str, folder: Path) -> None:
    debian.make(suite, folder, ("?essential", *PACKAGES), variant="extract")
    _finish(folder)
    _compile(folder / "usr/lib" / f"python{python_of(folder)}", folder)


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


def _make_packages(root: Path, folder: Path) -> None:
    """Install from wheels only: nothing is built, so no interpreter of that version is needed."""
    debian.run_here(
        [
            *(str(Path(sys.prefix) / "bin/uv"), "pip", "install", "--quiet", "--only-binary=:all:"),
            *("--python-version", python_of(root), "--target", str(folder)),
            *("-r", str(CHECKOUT / "pyproject.toml"), "--extra", "all"),
            *("-c", str(CHECKOUT / "requirements.lock")),
        ]
    )
    _compile(folder, root)


def _compile(folder: Path, root: Path) -> None:
    """Compile a folder's Python files, or each daemon on each new host would."""
    debian.run_here(
        ["unshare", "--mount", "sh", "-ec", COMPILE, "sh", str(folder), str(root)], check=False
    )
