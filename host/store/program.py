"""Finds the etcd server that this manager runs: a bundled one, or the one on PATH.

A manager that runs a bundled etcd records its minor version beside the data. Without that record
it runs the etcd on PATH, also from a bundle. So installing a release never changes the minor
version. All functions block.
"""

from __future__ import annotations

import platform
import re
import shutil
from pathlib import Path
from typing import Final

from dray.bundle.running import list_bundled_etcd
from dray.errors import FailedPrecondition
from dray.host.core.etcd_versions import (
    choose_bundled_etcd,
    has_sound_member_list,
    to_minor_version,
)
from dray.host.layout import HostLayout
from dray.machine.os_release import describe_remedy
from dray.utils.atomic_files import write_file
from dray.utils.programs import run_program

VERSION_TIMEOUT_S: Final = 30.0
# On these, etcd 3.4 starts only with ETCD_UNSUPPORTED_ARCH set to Go's name for them.
_UNSUPPORTED_ARCHITECTURES: Final = {
    "aarch64": "arm64",
    "armv7l": "arm",
    "riscv64": "riscv64",
    "s390x": "s390x",
}


def read_recorded_etcd_minor(layout: HostLayout) -> str:
    """Return the bundled minor version that this host runs, such as "3.6"; empty: PATH's etcd.

    Raises:
        FailedPrecondition: The record exists and cannot be read.
    """
    try:
        return layout.etcd_version_file.read_text(errors="replace").strip()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise FailedPrecondition(f"cannot read {error.filename}: {error.strerror}") from error


def record_etcd_minor(layout: HostLayout, minor: str) -> None:
    """Set the bundled minor version that etcd's next start uses; empty: the etcd on PATH.

    Raises:
        DrayError: The disk is full or broken.
    """
    if minor:
        layout.manager_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(layout.etcd_version_file, f"{minor}\n".encode())
    else:
        layout.etcd_version_file.unlink(missing_ok=True)


def choose_etcd_minor(cluster_version: str = "") -> str:
    """Return the value to record for a member without data.

    Args:
        cluster_version: The etcd version of the cluster or the backup; empty for a new cluster.
    """
    bundled = tuple(list_bundled_etcd())
    on_path = read_etcd_version("") if bundled and cluster_version else ""
    return choose_bundled_etcd(bundled, on_path, cluster_version)


def find_etcd_command(minor: str) -> tuple[str, ...]:
    """Return the command of a bundled minor version of etcd; of the one on PATH if that is empty.

    Raises:
        FailedPrecondition: This installation does not have it.
    """
    bundled = list_bundled_etcd()
    if minor in bundled:
        return (str(bundled[minor]),)
    if minor and to_minor_version(read_etcd_version("")) != minor:
        raise FailedPrecondition(
            f"this manager runs etcd {minor}, which this installation of dray does not contain",
            hint=f"use a bundle that contains it, or put etcd {minor} on PATH",
        )
    if shutil.which("etcd") is None:
        raise FailedPrecondition(
            "there is no etcd on this host's PATH",
            hint="this manager's data is from the distribution's etcd: install that package again"
            if bundled
            else describe_remedy("etcd"),
        )
    architecture = _UNSUPPORTED_ARCHITECTURES.get(platform.machine())
    return ("env", f"ETCD_UNSUPPORTED_ARCH={architecture}", "etcd") if architecture else ("etcd",)


def read_etcd_version(minor: str) -> str:
    """Return the full version of `find_etcd_command(minor)`, such as "3.5.16"; empty if unknown."""
    try:
        return _read_version((*find_etcd_command(minor), "--version"))
    except FailedPrecondition:
        return ""


def find_etcdutl(minor: str, cluster_version: str) -> Path | None:
    """Return the `etcdutl` that restores a database for `find_etcd_command(minor)`, if any.

    It must be of the server's release, 3.5.26 or later. It keeps the database's cluster version,
    so that must be the server's too.
    """
    server = list_bundled_etcd().get(minor)
    program = shutil.which("etcdutl", path=server.parent if server else None)
    if program is None:
        return None
    version = read_etcd_version(minor)
    is_suitable = (
        has_sound_member_list(version)
        and to_minor_version(version) == to_minor_version(cluster_version)
        and _read_version((program, "version")) == version
    )
    return Path(program) if is_suitable else None


def _read_version(command: tuple[str, ...]) -> str:
    try:
        output = run_program(command, timeout_s=VERSION_TIMEOUT_S, check=True).text
    except OSError:  # the version is then unknown
        return ""
    match = re.search(r"(?:etcd Version|etcdutl version): (\S+)", output)
    return match[1] if match else ""
