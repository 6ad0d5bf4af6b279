"""Runs machines with systemd on which pip has installed commit 6a298c4b, and keeps load on them."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import os
import shlex
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.soak.images import build_archives
from dray.bundle.archive import unpack_bundle
from dray.bundle.manifest import MANIFEST_NAME, BundleFile, archive_name, render_manifest
from dray.cluster.node_messages import GRANT_S
from tests.vms import root_filesystem
from tests.vms.network import Network
from tests.vms.shared_kernel_machine import Contained
from tests.vms.slow_motion_clock import Clock

OLD_COMMIT: Final = "6a298c4b"
DIRECTORY: Final = Path("/var/tmp/dray-upgrades")  # noqa: S108 - for root alone
FIRST_NUMBER: Final = 11  # beside those of `./dev.sh machines`
INSTALL: Final = f"""
rm -rf /opt/dray
python3 -m venv /opt/dray
/opt/dray/bin/pip install -q '{root_filesystem.CHECKOUT}[all]'
ln -sf /opt/dray/bin/dray /usr/local/bin/
systemctl -q disable etcd
"""
# Prints a line for each failed request, and "ok" for each round.
REQUESTS: Final = """
import sys, time, urllib.request
while True:
    for address in sys.argv[1:]:
        try:
            urllib.request.urlopen(f"http://{address}:8080/", timeout=10).read()
            print("ok", flush=True)
        except OSError as error:
            print(time.strftime("%T"), address, error, flush=True)
    time.sleep(0.2)
"""


class OldRoot(root_filesystem.PipRoot):
    """A server with Docker, Debian's etcd and Python, and the old commit."""

    def __init__(self) -> None:
        root_filesystem.Root.__init__(
            self, "trixie", (*root_filesystem.PIP_PACKAGES, "python3-venv"), OLD_COMMIT, INSTALL
        )

    def _update(self) -> None:
        if (self.path / "opt/dray/bin/dray").exists():
            return
        checkout = self.path / root_filesystem.CHECKOUT.lstrip("/")
        shutil.rmtree(checkout, ignore_errors=True)
        checkout.mkdir(parents=True)
        archive = subprocess.check_output(["git", "archive", OLD_COMMIT], cwd=root_filesystem.TOP)
        subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
        self._put_wheels("python3")
        root_filesystem._run_inside(self.path, ["sh", "-ec", INSTALL])


class OwnNetwork(Network):
    """The machines' switch."""

    name = "dray-upgrades"


class World:
    """Machines, numbered from 1 here, and an admin's computer beside them."""

    def __init__(self, count: int) -> None:
        self.root, self.network = OldRoot(), OwnNetwork()
        clock = Clock(DIRECTORY / "slow_motion.so")
        self.machines = [
            Contained(FIRST_NUMBER + index, DIRECTORY, self.network, self.root, clock)
            for index in range(count)
        ]

    def up(self) -> None:
        """Start all machines with the tests' images."""
        self.down()
        (DIRECTORY / "bin").mkdir(parents=True)
        key = DIRECTORY / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        self.root.prepare(key.with_suffix(".pub").read_text(), self.machines[-1].number)
        shutil.copyfile(build_archives()[0], self.root.path / "srv/postgres.tar")
        shutil.copy(shutil.which("zstd"), self.root.path / "usr/local/bin")  # apt has no source
        host_key = (self.root.path / "etc/ssh/ssh_host_ed25519_key.pub").read_text()
        (DIRECTORY / "known_hosts").write_text(f"192.0.2.* {host_key}")
        ssh = (shutil.which("ssh"), "-i", str(key), f"-oUserKnownHostsFile={DIRECTORY}/known_hosts")
        (DIRECTORY / "bin/ssh").write_text(f'#!/bin/sh\nexec {shlex.join(ssh)} "$@"\n')
        (DIRECTORY / "bin/ssh").chmod(0o755)
        self.root.make_disks([machine.disk for machine in self.machines])
        self.network.up()
        for machine in self.machines:
            machine.boot()
        with ThreadPoolExecutor() as pool:
            list(pool.map(Contained.wait_until_up, self.machines))
            load = f"docker load -q <{root_filesystem.IMAGES_FILE}"
            list(pool.map(lambda number: self.on(number + 1, load), range(len(self.machines))))

    def down(self) -> None:
        """End all machines, and remove their disks."""
        for machine in self.machines:
            machine.power_off()
            machine.release()
        self.network.down()
        shutil.rmtree(DIRECTORY, ignore_errors=True)

    def on(self, number: int, script: str, status: int = 0) -> str:
        """Run a script on a machine, and check its exit status."""
        done = self.machines[number - 1].run(f"set -e\n{script}")
        assert done.returncode == status, done.stdout
        return done.stdout.strip()

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Start a program on the admin's computer."""
        path = f"{DIRECTORY}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        return subprocess.Popen(
            self.network.inside(command),
            cwd=DIRECTORY,
            env={"PATH": path, "HOME": str(DIRECTORY), "LANG": "C.UTF-8", "PGPASSWORD": "secret"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def dray(self, arguments: str, status: int = 0) -> str:
        """Run this checkout's command as the admin, and check its exit status."""
        is_shown = "json" not in arguments and "DRAY-1-" not in arguments
        print(f"\n$ dray {arguments}\n" * is_shown, end="")
        lines = []
        with self.start("dray", *shlex.split(arguments)) as process:
            for line in process.stdout:
                print(line * is_shown, end="", flush=True)
                lines.append(line)
        assert process.returncode == status, "".join(lines)
        return "".join(lines)

    def read_versions(self) -> dict[str, str]:
        """Return the versions of the connected nodes by name."""
        nodes = json.loads(self.dray("cluster upgrade --format json"))["nodes"]
        return {node["name"]: node["version"] for node in nodes if node["state"] != "absent"}

    def list_containers(self, count: int) -> list[str]:
        """Return the ids and start times of the running containers on the first machines."""
        fields = '{{index .Config.Labels "dray.service"}} {{.Id}} {{.State.StartedAt}}'
        script = f"docker ps -q | xargs -r docker inspect -f '{fields}'"
        return sorted(line for n in range(count) for line in self.on(n + 1, script).splitlines())

    @contextlib.contextmanager
    def undisturbed(self, count: int) -> Iterator[None]:
        """Keep load on the first machines, and check that the block disturbs nothing."""
        before = self.list_containers(count)
        addresses = [machine.address for machine in self.machines[:count]]
        (DIRECTORY / "insert.sql").write_text("INSERT INTO log VALUES (now());\n")
        pgbench = (find_postgres_program("pgbench"), "-n", "-finsert.sql", "-R5", "-T3600", "shop")
        with contextlib.ExitStack() as stack:
            programs = [
                self.start(sys.executable, "-c", REQUESTS, *addresses),
                *(self.start(*pgbench, "-Ushop", f"-h{address}") for address in addresses),
            ]
            for program in programs:
                stack.enter_context(program)
                stack.callback(program.kill)
            yield
            time.sleep(GRANT_S)  # a lease that was not renewed runs out by then
            ended = [
                (client.args[-1], client.stdout.read())
                for client in programs
                if client.poll() is not None
            ]
            programs[0].kill()
            responses = programs[0].stdout.read().splitlines()
        after = self.list_containers(count)
        print(f"[{len(responses)} requests: {set(responses)}; changed: {set(after) ^ set(before)}]")
        print(f"[connections that broke, by entry: {[entry for entry, _ in ended]}]")
        assert not ended, f"a connection to PostgreSQL broke: {ended}"
        assert {*responses} == {"ok"}
        assert after == before
        logs = "docker ps -qf name=single | xargs -rn1 docker logs"
        assert not any(self.on(number + 1, logs) for number in range(count))
        print(f"[{len(before)} containers and {count} connections to PostgreSQL were kept]")


def find_postgres_program(name: str) -> str:
    """Return a program of this machine's PostgreSQL."""
    programs = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    assert programs, f"{name} is missing: apt install postgresql"
    return str(programs[-1])


def derive_bundle(bundle: Path, version: str, module: str = "", code: str = "") -> Path:
    """Return a copy of a bundle with another version, and with code added to a module."""
    source = DIRECTORY / "source"
    shutil.rmtree(source, ignore_errors=True)
    manifest = unpack_bundle(bundle, source)
    files = dict(manifest.files)
    for name, added in {"__init__": f'__version__ = "{version}"', module: code}.items():
        for file in source.glob(f"lib/*/site-packages/dray/{name}.py"):
            file.write_text(f"{file.read_text()}\n{added}\n")
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            files[str(file.relative_to(source))] = BundleFile(digest, file.stat().st_size)
            for compiled in file.parent.glob(f"__pycache__/{file.stem}.*.pyc"):
                del files[str(compiled.relative_to(source))]
    content = render_manifest(replace(manifest, version=version, files=files))
    archive = DIRECTORY / archive_name(version, manifest.architecture)
    with zstd.ZstdFile(archive, "w", level=1) as file, tarfile.open(fileobj=file, mode="w|") as tar:
        member = tarfile.TarInfo(f"{version}/{MANIFEST_NAME}")
        member.size = len(content)
        tar.addfile(member, io.BytesIO(content))
        for name in files:
            tar.add(source / name, f"{version}/{name}")
    return archive
