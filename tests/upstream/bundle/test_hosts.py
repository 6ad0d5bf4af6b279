"""The bundle runs clusters on hosts without Python and etcd."""

from __future__ import annotations

import json
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.lab import debian
from tests.lab.cache import made_once
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for
from tests.upstream.bundle.support import (
    KEY,
    Cluster,
    build,
    extract_debian_package,
    open_cluster,
    remove_python_and_etcd,
    unpack,
)

pytestmark = pytest.mark.timeout(3600)  # the first one compiles etcd and restic


@pytest.fixture(scope="module")
def bundle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the unpacked bundle for amd64."""
    (archive,) = build("bundle", "--architecture", "amd64")
    return unpack(archive, tmp_path_factory.mktemp("bundle") / "unpacked")


def check_request_and_backups(cluster: Cluster, tmp_path: Path) -> None:
    """Every node's container answers; etcd and restic save the cluster and a volume."""
    cluster.deploy()
    names: set[str] = set()

    def have_all_answered() -> bool:
        names.add(cluster.request(cluster.first))
        return len(names - {""}) == len(cluster.lab.hosts)

    wait_for(have_all_answered, "each container has answered", deadline_s=120)
    cluster.dray("backup", "/run/cluster.backup", "--key-file", KEY)
    (tmp_path / "passphrase").write_text("correct horse battery\n")
    target = ("shared", str(tmp_path / "repository"), "--no-cluster-backup")
    cluster.dray("backup-target", "add", *target, "--passphrase-file", str(tmp_path / "passphrase"))
    cluster.dray("volume", "backup", "shop/data")
    assert len(cluster.json("volume", "backups", "shop/data")) == 1


def test_debian_12_13_and_sid(lab_factory: LabFactory, bundle: Path, tmp_path: Path) -> None:
    """Three managers run the newest etcd and the bundle's version."""
    lab = lab_factory(3, releases=("bookworm", "trixie", "sid"))
    with open_cluster(lab) as cluster:
        for host in lab.hosts:
            remove_python_and_etcd(host)
            cluster.run(host, bundle / "bin/dray", "install")
            cluster.start_daemon(host)
        token = cluster.init()
        for host in lab.hosts[1:]:
            cluster.join(host, token)
        cluster.wait_for_etcd("3.6", "3.6", "3.6")
        check_request_and_backups(cluster, tmp_path)
        assert {component["version"] for component in cluster.json("version")} == {bundle.name}


def test_a_cluster_keeps_its_etcd_version(lab_factory: LabFactory, bundle: Path) -> None:
    """A cluster on 3.5 stays on it through a join, a quorum recovery and a restore."""
    lab = lab_factory(2, releases=("trixie", "trixie"))
    first, second = lab.hosts
    with open_cluster(lab) as cluster:
        for host in lab.hosts:
            remove_python_and_etcd(host)
            cluster.run(host, bundle / "bin/dray", "install")
            cluster.start_daemon(host)
        first.exec(["mv", "/opt/dray/current/etcd/3.6", "/opt/hidden"])
        token = cluster.init()
        cluster.run(first, bundle / "bin/dray", "install")  # repairs it
        first.exec(["test", "-x", "/opt/dray/current/etcd/3.6/etcd"])
        cluster.join(second, token)
        cluster.wait_for_etcd("3.5", "3.5")
        cluster.dray("backup", "/run/cluster.backup", "--key-file", KEY)

        cluster.stop_daemon(second)
        cluster.dray("recover-quorum", "--yes")
        cluster.wait_for_etcd("3.5")

        cluster.stop_daemon(first)
        first.exec(["rm", "/var/lib/dray/manager/etcd-version"])  # as on a new host
        cluster.dray("restore", "/run/cluster.backup")
        cluster.start_daemon(first)
        cluster.wait_for_etcd("3.5")


def test_the_oldest_glibc(lab_factory: LabFactory, bundle: Path, tmp_path: Path) -> None:
    """Python loads the glibc that the manifest names, from conda-forge's sysroot."""
    glibc = json.loads((bundle / "bundle.json").read_text())["glibc"]

    def install_sysroot(directory: Path) -> None:
        options = ["--yes", "--quiet", "--no-deps", "--override-channels", "-c", "conda-forge"]
        prefix = ["--prefix", str(directory / "prefix")]
        debian.run_here(["micromamba", "create", *options, *prefix, f"sysroot_linux-64={glibc}"])

    (libraries,) = made_once(f"glibc-{glibc}", install_sysroot).glob("prefix/*/sysroot/lib64")
    python = tmp_path / "python"
    subprocess.run(
        [
            extract_debian_package("patchelf") / "usr/bin/patchelf",
            *("--set-interpreter", libraries / "ld-linux-x86-64.so.2", "--output", python),
            *("--force-rpath", "--set-rpath", f"$ORIGIN/../lib:{libraries}"),
            *bundle.glob("bin/python3.*[0-9]"),
        ],
        check=True,
    )
    load_all = (
        "import ctypes, os, pathlib\n"
        "for path in pathlib.Path('/opt/dray/current/lib').resolve().rglob('*.so'):\n"
        "    if not path.parent.name.endswith('.libs'): ctypes.CDLL(path, os.RTLD_NOW)\n"
        "print(os.confstr('CS_GNU_LIBC_VERSION'))"
    )
    lab = lab_factory(1, releases=("bookworm",))
    with open_cluster(lab) as cluster:
        host = cluster.first
        remove_python_and_etcd(host)
        cluster.run(host, bundle / "bin/dray", "install")
        host.exec(["sh", "-c", f"cat {python} >/opt/dray/current/bin/python3.13"])
        assert (
            cluster.run(host, "/opt/dray/current/bin/python", "-c", load_all) == f"glibc {glibc}\n"
        )
        cluster.start_daemon(host)
        cluster.init()
        check_request_and_backups(cluster, tmp_path)


def test_arm64_under_emulation(lab_factory: LabFactory, tmp_path: Path) -> None:
    """Python, etcd and restic run in QEMU's user mode; Docker and the network tools are native."""
    (archive,) = build("bundle", "--architecture", "arm64")
    bundle = unpack(archive, tmp_path / "unpacked")
    qemu = extract_debian_package("qemu-user-static") / "usr/bin/qemu-aarch64-static"
    glibc = extract_debian_package("libc6-arm64-cross") / "usr/aarch64-linux-gnu"
    lab = lab_factory(1, releases=("trixie",))
    with open_cluster(lab) as cluster:
        host = cluster.first
        remove_python_and_etcd(host)
        refusal = host.exec([bundle / "bin/dray", "install"], check=False)
        assert "needs an arm64 host" in refusal.stderr
        host.exec(["ln", "-s", glibc / "lib/ld-linux-aarch64.so.1", "/lib/"])
        host.exec(["ln", "-s", glibc / "lib", "/lib/aarch64-linux-gnu"])
        cluster.run(host, qemu, bundle / "bin/python3.13", "-m", "dray.cli", "install")
        # Wrappers, because binfmt_misc would change the whole machine.
        wrapper = f'#!/bin/sh\nexec {shlex.quote(str(qemu))} -0 "$0" "$0.arm64" "$@"\n'
        for program in ("bin/python3.13", "bin/restic", "etcd/3.6/etcd"):
            path = f"/opt/dray/current/{program}"
            script = f"mv {path} {path}.arm64 && cat >{path} && chmod 755 {path}"
            host.exec(["sh", "-c", script], stdin_text=wrapper)
        cluster.start_daemon(host)
        cluster.init()
        check_request_and_backups(cluster, tmp_path)
        assert "aarch64" in cluster.dray("version", "--client")


def test_the_hosts_certificates(lab_factory: LabFactory, bundle: Path) -> None:
    """`ssl` and `requests` trust the host's file, and Mozilla's list if there is none."""
    host = lab_factory(1, releases=("trixie",), images=()).host(1)
    code = (
        "import requests.certs, ssl\n"
        "print(requests.certs.where(), len(ssl.create_default_context().get_ca_certs()))"
    )

    def read_trusted() -> list[str]:
        return host.exec(["env", "-i", bundle / "bin/python", "-c", code]).stdout.split()

    mozilla, count = read_trusted()
    assert Path(mozilla).is_relative_to(bundle)
    assert int(count) > 50
    begin, end, _ = Path(mozilla).read_text().partition("-----END CERTIFICATE-----\n")
    for file in (
        "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
        "/etc/ssl/certs/ca-certificates.crt",
    ):
        host.exec(["install", "-D", "/dev/stdin", file], stdin_text=begin + end)
        assert read_trusted() == [file, "1"]
    for name in ("bin/python3.13", "lib/libcrypto.so.3"):
        assert b"_h_env_placehold" not in (bundle / name).read_bytes()
