"""The bundle runs clusters on hosts without Python and etcd."""

from __future__ import annotations

import json
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.lab import Host, debian
from tests.lab.cache import made_once
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for
from tests.upstream.bundle.build_and_install import (
    KEY,
    Cluster,
    build,
    extract_debian_package,
    open_cluster,
    remove_python_and_etcd,
    unpack,
)

pytestmark = pytest.mark.timeout(3600)  # the first one compiles etcd and restic

LIBRARY = "/opt/dray/current/lib/python3.15"
# The host's libnftables needs the host's glibc and architecture.
NATIVE_NFT_HELPER = """
import os, sys
if __name__ == "__main__" and sys.executable != "{python}":
    os.execv("{python}", ["{python}", "-I", "-S", *sys.argv])
"""
# QEMU refuses netfilter's netlink protocol, but passes data on sockets that it did not open. It
# also lacks socket options, such as the one that spreads DNS queries over sockets.
SOCKETS_FOR_QEMU = """
def _open(self, family=-1, type=-1, proto=-1, fileno=None, init=socket.__init__):
    if family == AF_NETLINK and fileno is None:
        import subprocess
        ours, theirs = socketpair()
        code = f"from socket import *; s = socket({{+family}}, {{+type}}, {{proto}}); "
        code += "send_fds(socket(fileno=0), [b'x'], [s.fileno()])"
        with ours, theirs:
            subprocess.run(["{python}", "-c", code], stdin=theirs, check=True)
            (fileno,) = recv_fds(ours, 1, 1)[1]
    init(self, family, type, proto, fileno)
socket.__init__ = _open
def _set_option(self, *arguments, set_option=socket.setsockopt):
    try:
        set_option(self, *arguments)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise
socket.setsockopt = _set_option
"""


@pytest.fixture(scope="module")
def bundle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the unpacked bundle for amd64."""
    (archive,) = build("bundle", "--architecture", "amd64")
    return unpack(archive, tmp_path_factory.mktemp("bundle") / "unpacked")


def use_native_nft_helper(host: Host, bundle: Path) -> None:
    """Let the unchanged amd64 Python of a bundle run the process that loads libnftables."""
    file = f"{LIBRARY}/site-packages/dray/node/network/linux/nft_child.py"
    text = NATIVE_NFT_HELPER.format(python=bundle / "bin/python3.15")
    host.exec(["tee", file], stdin_text=text + host.exec(["cat", file]).stdout)


def check_request_and_backups(cluster: Cluster, tmp_path: Path) -> None:
    """Every node's container answers; etcd and restic save the cluster and a volume."""
    cluster.deploy()
    names: set[str] = set()

    def have_all_answered() -> bool:
        names.add(cluster.request(cluster.first))
        return len(names - {""}) == len(cluster.lab.hosts)

    wait_for(have_all_answered, "each container has answered", deadline_s=120)
    cluster.dray("cluster", "save-state", "/run/cluster.backup", "--key-file", KEY)
    (tmp_path / "passphrase").write_text("correct horse battery\n")
    target = ("shared", str(tmp_path / "repository"), "--no-cluster-backup")
    cluster.dray("backup-target", "add", *target, "--passphrase-file", str(tmp_path / "passphrase"))
    cluster.dray("volume", "backup", "shop/data")
    assert len(cluster.json("volume", "list-backups", "shop/data")) == 1


def test_the_bundle_runs_on_debian_12_13_and_sid(
    lab_factory: LabFactory, bundle: Path, tmp_path: Path
) -> None:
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


def test_etcd_keeps_its_version_through_join_quorum_recovery_and_restore(
    lab_factory: LabFactory, bundle: Path
) -> None:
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
        cluster.dray("cluster", "save-state", "/run/cluster.backup", "--key-file", KEY)

        cluster.stop_daemon(second)
        cluster.dray("cluster", "recover-quorum", "--yes")
        cluster.wait_for_etcd("3.5")

        cluster.stop_daemon(first)
        first.exec(["rm", "/var/lib/dray/manager/etcd-version"])  # as on a new host
        cluster.dray("cluster", "restore-state", "/run/cluster.backup")
        cluster.start_daemon(first)
        cluster.wait_for_etcd("3.5")


def test_the_bundle_runs_on_its_oldest_supported_glibc(
    lab_factory: LabFactory, bundle: Path, tmp_path: Path
) -> None:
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
        host.exec(["sh", "-c", f"cat {python} >/opt/dray/current/bin/python3.15"])
        assert (
            cluster.run(host, "/opt/dray/current/bin/python", "-c", load_all) == f"glibc {glibc}\n"
        )
        use_native_nft_helper(host, bundle)
        cluster.start_daemon(host)
        cluster.init()
        check_request_and_backups(cluster, tmp_path)


def test_the_arm64_bundle_runs_under_emulation(
    lab_factory: LabFactory, bundle: Path, tmp_path: Path
) -> None:
    """Python, etcd and restic run in QEMU's user mode; Docker and the network tools are native."""
    (archive,) = build("bundle", "--architecture", "arm64")
    arm64 = unpack(archive, tmp_path / "unpacked")
    qemu = extract_debian_package("qemu-user-static") / "usr/bin/qemu-aarch64-static"
    glibc = extract_debian_package("libc6-arm64-cross") / "usr/aarch64-linux-gnu"
    lab = lab_factory(1, releases=("trixie",))
    with open_cluster(lab) as cluster:
        host = cluster.first
        remove_python_and_etcd(host)
        refusal = host.exec([arm64 / "bin/dray", "install"], check=False)
        assert "needs an arm64 host" in refusal.stderr
        host.exec(["ln", "-s", glibc / "lib/ld-linux-aarch64.so.1", "/lib/"])
        host.exec(["ln", "-s", glibc / "lib", "/lib/aarch64-linux-gnu"])
        cluster.run(host, qemu, arm64 / "bin/python3.15", "-m", "dray.cli", "install")
        # Wrappers, because binfmt_misc would change the whole machine.
        wrapper = f'#!/bin/sh\nexec {shlex.quote(str(qemu))} -0 "$0" "$0.arm64" "$@"\n'
        for program in ("bin/python3.15", "bin/restic", "etcd/3.6/etcd"):
            path = f"/opt/dray/current/{program}"
            script = f"mv {path} {path}.arm64 && cat >{path} && chmod 755 {path}"
            host.exec(["sh", "-c", script], stdin_text=wrapper)
        use_native_nft_helper(host, bundle)
        script = f"cat >>{LIBRARY}/socket.py && rm {LIBRARY}/__pycache__/socket.*"
        addition = SOCKETS_FOR_QEMU.format(python=bundle / "bin/python3.15")
        host.exec(["sh", "-c", script], stdin_text=addition)
        cluster.start_daemon(host)
        cluster.init()
        check_request_and_backups(cluster, tmp_path)
        assert "aarch64" in cluster.dray("version", "--client")


def test_the_bundle_trusts_the_hosts_ca_certificates(lab_factory: LabFactory, bundle: Path) -> None:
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
    for name in ("bin/python3.15", "lib/libcrypto.so.3"):
        assert b"_h_env_placehold" not in (bundle / name).read_bytes()
