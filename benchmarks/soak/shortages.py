"""Makes a host short of disk space or CPU, slows a registry down, and has a proxy reject routes."""

from __future__ import annotations

import contextlib
import http.server
import io
import json
import os
import socketserver
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dray.cluster.ingress import FOLDER, SOCKET
from tests.lab import Lab, inside
from tests.lab.errors import LabError
from tests.lab.host import Host
from tests.lab.images import BUSYBOX
from tests.lab.registry import Registry

DISK_BYTES: Final = 8 * 1024**3  # only what is written takes memory
SLOW_REGISTRY_PORT: Final = 5001
SLOW_BYTES_PER_S: Final = 40_000
SLOW_S_MAX: Final = 45.0
LAYER_BYTES: Final = int(2 * SLOW_BYTES_PER_S * SLOW_S_MAX)  # so no slow pull can finish
CPU_PERIOD_US: Final = 100_000
_MS_REMOUNT: Final = 32
_SHRINK_ATTEMPTS_MAX: Final = 100


@contextlib.contextmanager
def create_lab_with_own_disks(hosts: int, spare_disks: int = 0) -> Iterator[Lab]:
    """Run a lab in which each host's disk is a tmpfs, so that one can be full alone.

    `spare_disks` are for hosts that are added later.
    The calling thread keeps a mount namespace of its own: no mount outlives a killed run.
    """
    with Lab.up(1, images=()) as lab, contextlib.ExitStack() as stack:
        lab.host(1).power_off()
        inside.unshare(inside.CLONE_NEWNS)
        inside.mount("none", "/", flags=inside.MS_REC | inside.MS_PRIVATE)
        for index in range(1, hosts + spare_disks + 1):
            disk = Host(lab, index).disk
            disk.mkdir(parents=True, exist_ok=True)
            inside.mount("disk", str(disk), "tmpfs", data=f"size={DISK_BYTES},mode=755")
            stack.callback(subprocess.run, ["umount", "--lazy", disk], check=False)
        stack.callback(lab.cgroups.kill)  # or the switch's mount namespace would count as a trace
        lab.add_hosts(hosts - 1)
        lab.host(1).boot()
        yield lab


@contextlib.contextmanager
def full_disk(host: Host) -> Iterator[None]:
    """Shrink a host's disk to what is on it: writes of Docker, etcd and volumes get ENOSPC."""
    if not host.disk.is_mount():
        raise LabError(f"{host.name} has no disk of its own")
    for _ in range(_SHRINK_ATTEMPTS_MAX):
        status = os.statvfs(host.disk)
        with contextlib.suppress(OSError):  # more was written meanwhile
            resize_disk(host, (status.f_blocks - status.f_bfree) * status.f_frsize)
            break
    else:
        raise LabError(f"the disk of {host.name} cannot be shrunk")
    try:
        yield
    finally:
        resize_disk(host, DISK_BYTES)


def resize_disk(host: Host, size_bytes: int) -> None:
    """Change the size of a host's own disk."""
    inside.mount("disk", str(host.disk), flags=_MS_REMOUNT, data=f"size={size_bytes}")


@contextlib.contextmanager
def cpu_quota(host: Host, percent: int) -> Iterator[None]:
    """Give all processes of a host, with its containers, a share of one core."""
    quota_us = CPU_PERIOD_US * percent // 100  # the period is the kernel's default
    files = [
        (path, unlimited)
        for directory in host.lab.cgroups.directories(host.name)
        for name, unlimited in (("cpu.cfs_quota_us", "-1"), ("cpu.max", "max"))  # v1, v2
        if (path := Path(directory, name)).exists()
    ]
    if not files:
        raise LabError("this kernel has no CPU quotas: run with --without starve_cpu")
    path, unlimited = files[0]
    path.write_text(str(quota_us))
    try:
        yield
    finally:
        path.write_text(unlimited)


def push_new_image(host: Host, registry: Registry, name: str) -> str:
    """Push busybox with a layer of random bytes that no engine keeps; return its reference."""
    archive, member = io.BytesIO(), tarfile.TarInfo("padding")
    member.size = LAYER_BYTES
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(member, io.BytesIO(os.urandom(LAYER_BYTES)))
    container = host.docker.containers.create(BUSYBOX.reference, ["true"])
    container.put_archive("/", archive.getvalue())
    image = container.commit()
    container.remove()
    reference = registry.push(host.docker, image.id, name)
    host.docker.images.remove(reference)
    return reference


@contextlib.contextmanager
def slow_registry(lab: Lab) -> Iterator[None]:
    """Limit what the switch sends from `SLOW_REGISTRY_PORT`; other traffic is not shaped."""
    commands = (
        "qdisc add dev br0 root handle 1: htb",
        f"class add dev br0 parent 1: classid 1:1 htb rate {8 * SLOW_BYTES_PER_S}bit",
        f"filter add dev br0 parent 1: protocol ip u32 match ip sport {SLOW_REGISTRY_PORT} 0xffff"
        " flowid 1:1",
    )
    lab.switch_exec(["tc", "-batch", "-"], stdin_text="\n".join(commands) + "\n")
    try:
        yield
    finally:
        lab.switch_exec(["tc", "qdisc", "del", "dev", "br0", "root"])


class _RejectingHandler(http.server.BaseHTTPRequestHandler):
    """Responds like a Caddy that cannot load a configuration."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        body = json.dumps({"error": "loading config: rejected by the soak test"}).encode()
        self.send_response(400)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Log nothing."""


def find_admin_socket(host: Host) -> Path:
    """Return the path of the socket on which a host's proxy takes its configuration."""
    return host.outside_path(f"{FOLDER}/{SOCKET}")


@contextlib.contextmanager
def rejecting_proxy(host: Host) -> Iterator[None]:
    """Put a server that rejects everything in place of the admin socket; Caddy keeps serving.

    dray refuses every file that is known to make Caddy do so.
    """
    path = find_admin_socket(host)
    kept, new = path.with_suffix(".kept"), path.with_suffix(".new")
    with socketserver.UnixStreamServer(str(new), _RejectingHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            inode = new.stat().st_ino
            kept.hardlink_to(path)
            new.replace(path)
            yield
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_ino == inode:  # else the proxy was restarted, by a drain
                    kept.replace(path)
        finally:
            kept.unlink(missing_ok=True)
            server.shutdown()
            thread.join()
