"""Builds the root file system of the machines: Debian with a kernel, systemd, sshd and ufw.

All machines of a release share one root, a cached directory from which their disks are made. They
reach no archive and no registry, so the root contains the packages and images that they fetch.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.soak.images import build_postgres_archive
from dray.bundle.builder import tree
from dray.cluster import ingress
from tests.lab import debian
from tests.lab.errors import LabError
from tests.lab.images import BUSYBOX, CACHE_DIRECTORY, WEB, Image, image_archive, program_files
from tests.lab.pinned_python import unpack_python
from tests.vms.network import OUTSIDE, SUBNET_BITS, address, hardware_address

__all__ = [
    "CHECKOUT",
    "IMAGES_FILE",
    "POSTGRES_FILE",
    "RESTORE_PYTHON",
    "TOP",
    "BareRoot",
    "PipRoot",
    "Root",
]

TOP: Final = Path(__file__).parents[2]
CHECKOUT: Final = "/srv/dray"  # where the machines have this repository
IMAGES_FILE: Final = "/srv/images.tar"
POSTGRES_FILE: Final = "/srv/postgres.tar"
BASE_PACKAGES: Final = ("linux-image-cloud-amd64", "systemd-sysv", "dbus", "udev", "openssh-server")
PIP_PACKAGES: Final = (
    *BASE_PACKAGES,
    *("docker.io", "docker-cli", "apparmor", "ufw", "iputils-ping", "procps", "ca-certificates"),
    *("etcd-server", "etcd-client"),
    *("nftables", "iptables", "iproute2", "wireguard-tools", "cron"),
)
# In the local apt source: what dray installs, then what tests/upstream and the stories do.
AVAILABLE_PACKAGES: Final = (
    *("docker.io", "docker-cli", "apparmor", "ca-certificates", "zstd", "curl"),
    *("nftables", "iproute2", "wireguard-tools", "wireguard-go", "btrfs-progs", "git"),
    *("keepalived", "rclone", "sudo", "firewalld", "docker-compose", "qemu-guest-agent"),
    *("cron", "docker-registry"),
)
APT_SOURCE: Final = "/srv/apt"
# Packages are recompressed, since xz takes an emulated processor minutes. ufw is written in Python,
# and keeps an interpreter that nothing else finds.
MAKE_BARE: Final = f"""
apt-get update -q
apt-get install -qy --download-only --no-install-recommends {" ".join(AVAILABLE_PACKAGES)}
apt-get install -qy --download-only --no-install-recommends cloud-init  # conflicts with firewalld
mkdir {APT_SOURCE}
for package in /var/cache/apt/archives/*.deb; do
  dpkg-deb --raw-extract "$package" /tmp/package
  dpkg-deb -Zzstd -z1 --build /tmp/package {APT_SOURCE}
  rm -r /tmp/package "$package"
done
rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin
echo 'deb [trusted=yes] file:{APT_SOURCE} ./' >/etc/apt/sources.list
python=$(readlink -f /usr/bin/python3)
mv "$python" /usr/lib/ufw/
rm /usr/bin/python3
sed -i "1s|.*|#!/usr/lib/ufw/${{python##*/}}|" /usr/sbin/ufw
"""
RESTORE_PYTHON: Final = "ln -s /usr/lib/ufw/python3.* /usr/bin/ && ln -s /usr/bin/python3{.*,}"
FORMAT: Final = "2"  # part of the cache's key: raise it when `FINISH` or `_build` changes
FINISH: Final = """
passwd -qd root
systemctl -q enable systemd-networkd
# They can fetch nothing; and profiles of programs that are not there take long to load.
systemctl -q disable apt-daily.timer apt-daily-upgrade.timer
systemctl -q mask apparmor.service
/usr/lib/systemd/systemd-update-done  # the first start has nothing to bring up to date
echo /dev/vda / ext4 defaults 0 1 >/etc/fstab
rm -f /etc/hostname     # the kernel's command line names each machine
: >/etc/machine-id      # each makes its own at its first start
"""
DISK_GIB: Final = 16  # sparse; a storage pool leaves 4 GiB of it free
WHEELS: Final = "/opt/wheels"
PYTHON_PREFIX: Final = "/opt/python"  # Debian's own Python is too old
PYTHON: Final = f"{PYTHON_PREFIX}/bin/python3"
# What `pip install '.[all]'` asks for on the machine.
FETCH: Final = f"""
rm -rf {WHEELS} /opt/dray
"$0" -m venv /opt/dray
/opt/dray/bin/pip wheel -q -w {WHEELS} "$@"
rm {WHEELS}/dray-*
"""
# "no" switches `--no-compile` on.
PIP: Final = f"[global]\nno-index = true\nfind-links = {WHEELS}\n[install]\nno-compile = no\n"
# An emulated processor needs minutes for what a real one does in seconds. So Python finds compiled
# files of all that will be installed, and a virtual environment gets a copy of pip, where pip would
# compile itself twice.
COMPILED: Final = "/opt/compiled"
COPY_PIP: Final = """
import shutil, sys
shutil.copytree("/opt/pip", sys.prefix, dirs_exist_ok=True)
"""
COMPILE: Final = f"""
rm -rf {COMPILED} /opt/dray
{PYTHON} -m venv /opt/dray
if [ ! -e /opt/pip ]; then
  mkdir /opt/pip
  (cd /opt/dray && cp -r --parents bin/pip* lib/python3*/site-packages/pip* /opt/pip)
  find /opt/pip -name __pycache__ -prune -exec rm -r {{}} +
  printf '%s' '{COPY_PIP}' >{PYTHON_PREFIX}/lib/{tree.PYTHON}/ensurepip/__main__.py
fi
/opt/dray/bin/pip install -q '{CHECKOUT}[all]'
PYTHONPYCACHEPREFIX={COMPILED} {PYTHON} -m compileall -q -j 0 --invalidation-mode unchecked-hash \\
  {PYTHON_PREFIX}/lib/{tree.PYTHON} /opt/dray/lib || true  # some files of packages are templates
ln -sf /opt/dray/bin/dray /usr/local/bin/
"""
FAST: Final = {
    "etc/environment": f"PYTHONPYCACHEPREFIX={COMPILED}\n",
    "etc/systemd/system.conf.d/compiled.conf": "[Manager]\n"
    f"DefaultEnvironment=PYTHONPYCACHEPREFIX={COMPILED}\n",
}
FETCH_LIMIT_S: Final = 1800.0
OUTPUT_SHOWN_CHARACTERS: Final = 3000
# Passed on, since they say how this machine reaches packages.
REACH: Final = ("PIP_", "UV_", "SSL_CERT_FILE", "http_proxy", "https_proxy", "no_proxy")


class Root:
    """The root of all machines of one release."""

    def __init__(self, suite: str, packages: Sequence[str], *recipe: str) -> None:
        """Name a root; `prepare` makes it. `recipe` is what else its cache depends on."""
        self._packages = packages
        key = hashlib.sha256(repr((FORMAT, packages, *recipe)).encode()).hexdigest()[:12]
        self.suite = suite
        self.path = CACHE_DIRECTORY / "machines" / f"{suite}-{key}"

    @property
    def kernel(self) -> Path:
        """The kernel that the machines boot."""
        return max(self.path.glob("boot/vmlinuz-*"))

    @property
    def initrd(self) -> Path:
        """The kernel's first root."""
        return max(self.path.glob("boot/initrd.img-*"))

    def prepare(self, public_key: str, machines: int) -> None:
        """Make the root, unless an earlier run did, and add the files of this run.

        Args:
            public_key: Who may log in as root.
            machines: How many get an address.

        Raises:
            LabError: A package could not be had.
        """
        if not self.path.exists():
            unfinished = self.path.with_suffix(".new")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir(parents=True)
            self._build(unfinished)
            unfinished.rename(self.path)
        self._write("root/.ssh/authorized_keys", public_key, mode=0o600)
        for number in range(1, machines + 1):
            self._write(
                f"etc/systemd/network/10-n{number}.network",
                f"[Match]\nMACAddress={hardware_address(number)}\n"
                f"[Network]\nAddress={address(number)}/{SUBNET_BITS}\n",
            )
        self._update()
        self._write("etc/resolv.conf", f"nameserver {address(OUTSIDE)}\n")  # which knows no names
        # The quick start runs public images: these have their names.
        nginx = re.findall(r"nginx:[\w.-]+", (TOP / "README.md").read_text())[0]
        images = (
            *(BUSYBOX, WEB, Image(nginx, WEB.files, WEB.config)),
            Image(ingress.IMAGE, program_files("caddy")),
        )
        shutil.copyfile(image_archive(images), self.path / IMAGES_FILE.lstrip("/"))

    def _build(self, directory: Path) -> None:
        debian.make(self.suite, directory, self._packages, variant="minbase")
        _run_inside(directory, ["sh", "-ec", FINISH])

    def _update(self) -> None:
        """Add what depends on the checkout."""

    def make_disks(self, paths: Sequence[Path]) -> None:
        """Make disks with this root on them."""
        first, *others = paths
        with first.open("wb") as file:
            file.truncate(DISK_GIB << 30)
        debian.run_here(["mke2fs", "-q", "-t", "ext4", "-d", str(self.path), str(first)])
        for path in others:
            debian.run_here(["cp", "--sparse=always", str(first), str(path)])

    def _write(self, name: str, text: str, mode: int = 0o644) -> None:
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)


class BareRoot(Root):
    """A new server: no Docker, Python or etcd, but an apt source with what dray installs."""

    def __init__(self, suite: str) -> None:
        """Name the root of a release."""
        super().__init__(suite, (*BASE_PACKAGES, "ufw", "procps", "iperf3"), MAKE_BARE)

    def _build(self, directory: Path) -> None:
        super()._build(directory)
        _run_inside(directory, ["sh", "-ec", MAKE_BARE])
        scan = 'cd "$0" && dpkg-scanpackages --hash sha256 . >Packages'
        debian.run_here(["sh", "-c", scan, f"{directory}{APT_SOURCE}"])

    def _update(self) -> None:
        shutil.copyfile(build_postgres_archive(), self.path / POSTGRES_FILE.lstrip("/"))


class PipRoot(Root):
    """A server with Docker, Debian's etcd, and this checkout installed by pip."""

    def __init__(self, suite: str) -> None:
        """Name the root of a release."""
        super().__init__(suite, PIP_PACKAGES, (tree.PINS / "conda.lock").read_text())

    def _build(self, directory: Path) -> None:
        super()._build(directory)
        unpack_python(directory / PYTHON_PREFIX.lstrip("/"))

    def _update(self) -> None:
        for name, text in FAST.items():
            self._write(name, text)
        self._put_checkout()
        self._put_wheels()
        _run_inside(self.path, ["sh", "-ec", COMPILE])

    def _put_checkout(self) -> None:
        """Put the files of this repository there as they are now."""
        place = self.path / CHECKOUT.lstrip("/")
        shutil.rmtree(place, ignore_errors=True)
        command = ["git", "-C", str(TOP), "-c", "safe.directory=*", "ls-files", "-coz"]
        for name in filter(None, debian.run_here([*command, "--exclude-standard"]).split("\0")):
            if (TOP / name).is_file() or (TOP / name).is_symlink():  # not what was deleted
                (place / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(TOP / name, place / name, follow_symlinks=False)

    def _put_wheels(self, python: str = PYTHON) -> None:
        """Put the wheels there that `pip install '.[all]'` asks for on a Python."""
        project = tomllib.loads((TOP / "pyproject.toml").read_text())
        asked = repr((FETCH, project["build-system"], project["project"])).encode()
        stamp, key = self.path / "opt/wheels.stamp", hashlib.sha256(asked).hexdigest()
        if stamp.exists() and stamp.read_text() == key:
            return
        for name in ("etc/resolv.conf", "etc/ssl/certs/ca-certificates.crt"):
            shutil.copyfile(f"/{name}", self.path / name)  # how packages are reached here
        (self.path / "etc/pip.conf").unlink(missing_ok=True)
        wanted = [*project["build-system"]["requires"], f"{CHECKOUT}[all]"]
        _run_inside(self.path, ["sh", "-ec", FETCH, python, *wanted])
        (self.path / "etc/pip.conf").write_text(PIP)
        stamp.write_text(key)


def _run_inside(root: Path, command: Sequence[str]) -> None:
    """Run a command with this root and processes of its own, all of which end with it."""
    kept = {name: value for name, value in os.environ.items() if name.startswith(REACH)}
    done = subprocess.run(
        [
            *("unshare", "--mount", "--pid", "--fork", "--kill-child"),
            *(f"--root={root}", "--mount-proc", "--", *command),
        ],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=FETCH_LIMIT_S,
        env={**kept, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"},
    )
    if done.returncode:
        shown = done.stdout[-OUTPUT_SHOWN_CHARACTERS:]
        raise LabError(f"{command[0]} in {root} ended with {done.returncode}:\n{shown}")
