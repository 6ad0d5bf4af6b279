"""The `.deb` and the `.rpm` install, upgrade and remove the bundle."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import pytest

from tests.lab import Host, debian, releases
from tests.lab.cache import made_once
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for
from tests.upstream.bundle.build_and_install import build, open_cluster

pytestmark = pytest.mark.timeout(3600)

COMMIT_BEFORE_BUNDLES: Final = "6a298c4b"
DPKG: Final = ("dpkg", "--force-depends")  # a lab host's packages are unpacked, not registered
RPM_SCRIPT: Final = """
mount -t overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" overlay "$2/root"
root=$2/root
mount -t proc proc "$root/proc"
mount --bind /dev "$root/dev"
for package in "$3" "$4"; do
  rpm --root "$root" --nodeps --upgrade "$package" >&2
  chroot "$root" dray --version | grep -oE "98[^ ]+"
done
ls "$root/opt/dray"
rpm --root "$root" --nodeps --erase dray >&2
echo removed
ls "$root/opt/dray"
test ! -e "$root/usr/lib/dray"
"""


def build_package(version: str, suffix: str) -> Path:
    """Return this checkout's package with a version."""
    return build("package", "--version", version, "--format", suffix)[1]


def build_earlier_package() -> Path:
    """Return the package that was a virtual environment for the system's Python."""

    def make(directory: Path) -> None:
        with tempfile.TemporaryDirectory() as tree:
            debian.run_here(["git", "clone", "--quiet", str(releases.CHECKOUT), tree])
            debian.run_here(["git", "-C", tree, "checkout", "--quiet", COMMIT_BEFORE_BUNDLES])
            Path(tree, ".venv").symlink_to(sys.prefix)
            name = debian.run_here([f"{tree}/packaging/deb/build", "--python", "3.11"])
            (directory / "dray.deb").write_bytes(Path(tree, name.strip()).read_bytes())

    return made_once(f"deb-{COMMIT_BEFORE_BUNDLES}", make) / "dray.deb"


def describe_processes(host: Host) -> tuple[str, list[tuple[str, str]]]:
    """Return etcd's process id, and each container's id and start time."""
    containers = [(item.id, item.attrs["State"]["StartedAt"]) for item in host.containers()]
    return host.exec(["pgrep", "-x", "etcd"]).stdout, containers


def test_upgrading_from_a_pre_bundle_package_keeps_containers_running(
    lab_factory: LabFactory,
) -> None:
    """Containers and etcd keep running, and dpkg removes no release that is in use."""
    earlier, (archive, package) = build_earlier_package(), build("package", "--format", "deb")
    version = archive.name.split("-")[1]
    versions = [debian.run_here(["dpkg-deb", "-f", str(f), "Version"]) for f in (earlier, package)]
    debian.run_here(["dpkg", "--compare-versions", versions[0].strip(), "lt", versions[1].strip()])
    (later,) = build("bundle", "--version", "99.0.0")
    lab = lab_factory(1, releases=("bookworm",))
    with open_cluster(lab) as cluster:
        host = cluster.first
        host.exec(["sh", "-c", "mkdir -p /var/lib/dpkg && touch /var/lib/dpkg/status"])
        cluster.run(host, *DPKG, "--install", earlier)
        cluster.start_daemon(host)
        cluster.dray("init", "--advertise", host.address)
        cluster.deploy()
        before = describe_processes(host)

        def check_runs(expected: str) -> None:
            wait_for(
                lambda: [row["version"] for row in cluster.json("version") or ()] == [expected] * 3,
                f"the command, the scheduler and the node run {expected}",
                deadline_s=120,
            )
            assert cluster.request(host)
            assert describe_processes(host) == before

        cluster.run(host, *DPKG, "--install", package)
        check_runs(version)
        completion = host.exec(["cat", "/usr/share/bash-completion/completions/dray"]).stdout
        assert completion == cluster.dray("completion", "bash")
        assert host.exec(["ls", "/opt/dray"]).stdout.split() == [version, "bin", "current"]

        # The earlier package's supervisor cannot try a release. Its etcd stops with it.
        cluster.stop_daemon(host)
        cluster.start_daemon(host)
        cluster.wait_for_etcd("3.4")
        assert describe_processes(host)[1] == before[1]
        before = describe_processes(host)
        cluster.dray("install", str(later), "--activate")
        cluster.run(host, *DPKG, "--install", package)
        check_runs("99.0.0")

        cluster.run(host, *DPKG, "--remove", "dray")
        kept = [version, "99.0.0", "bin", "current"]  # the supervisor runs from the first
        assert host.exec(["ls", "/opt/dray"]).stdout.split() == kept
        cluster.run(host, "/opt/dray/current/bin/dray", "install", "--activate")
        check_runs("99.0.0")


def test_the_rpm_keeps_the_previous_release_on_upgrade_and_removes_both(tmp_path: Path) -> None:
    """An upgrade keeps the previous release; removal from a host that is no node removes both."""
    for name in ("upper", "work", "root"):
        (tmp_path / name).mkdir()
    packages = [build_package(version, "rpm") for version in ("98.0.0rc1", "98.0.0")]
    shell = ["unshare", "--mount", "sh", "-ec", RPM_SCRIPT, "sh"]
    command = [*shell, releases.root_of("trixie"), tmp_path, *packages]
    assert subprocess.check_output(command, text=True).splitlines() == [
        *("98.0.0rc1", "98.0.0"),
        *("98.0.0", "98.0.0rc1", "current", "removed"),
    ]
