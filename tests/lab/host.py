"""One host of the lab, and what can be done to it."""

import contextlib
import dataclasses
import functools
import json
import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from dray.bundle.builder.tree import SITE_PACKAGES
from tests.lab import engine, loops, network, releases
from tests.lab.errors import LabError
from tests.lab.inside import ENGINE_ENDED, INSTALL_DIRECTORIES, LAYERED, OWN_DISK
from tests.lab.network import Direction
from tests.lab.process import (
    ALL_NAMESPACES,
    SYSTEM_PATH,
    Place,
    Process,
    program_environment,
    run,
    spawn,
    start_helper,
)
from tests.lab.specs import HostSpec, ReleaseSpec
from tests.lab.state import ProcessId
from tests.lab.wait import wait_for

if TYPE_CHECKING:
    import docker
    from docker.models.containers import Container

    from tests.lab.lab import Lab

ENGINE_DEADLINE_S = 60.0
LOG_TAIL_BYTES = 3000
SETUP = "setup.json"  # in the host's directory


@dataclass(frozen=True, slots=True)
class Setup:
    """How a host differs from the machine.

    Attributes:
        release: The Debian release that it runs, such as "trixie"; "": the machine's own system.
        engine: What is added to its engine's daemon.json, on top of the lab's settings.
        binaries: A folder with the programs of another engine; "": those of its release.
    """

    release: str = ""
    engine: Mapping[str, object] = field(default_factory=dict)
    binaries: str = ""


class Host:
    """One machine of the lab. It keeps its address, name and disk over power loss."""

    def __init__(self, lab: Lab, index: int) -> None:
        """Refer to the host with this index (from 1) of a lab; use `Lab.host`."""
        self.lab = lab
        self.index = index
        self.name = f"host{index}"
        self.address = str(network.host_address(lab.number, index))
        self.directory = lab.directory / self.name
        self._keeper: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        """Name the host, its lab and its address."""
        return f"<{self.name} of lab {self.lab.id}, {self.address}>"

    # --- where things are ---

    @property
    def docker_socket(self) -> Path:
        """The engine's socket, usable from outside (inside it is /run/docker.sock)."""
        return self.directory / "run" / "docker.sock"

    @property
    def docker_url(self) -> str:
        """The engine's address for the docker SDK and for DOCKER_HOST, usable from outside."""
        return f"unix://{self.docker_socket}"

    @functools.cached_property
    def docker(self) -> docker.DockerClient:
        """A client of this host's engine, closed with the lab."""
        import docker  # half a second: `lab exec` shall not wait for it

        return docker.DockerClient(base_url=self.docker_url, timeout=60)

    def containers(self, *labels: str, name: str = "", with_ended: bool = False) -> list[Container]:
        """Return the engine's containers, or those with all `labels` (`key=value`) and `name`.

        The SDK lists them and then inspects each. One that is removed in between is left out.
        """
        filters: dict[str, Any] = {
            key: value for key, value in (("label", list(labels)), ("name", name)) if value
        }
        return self.docker.containers.list(all=with_ended, filters=filters, ignore_removed=True)

    def crash(self, container: Container) -> None:
        """Kill a container's main process; after `docker kill`, no restart policy would apply."""
        pid = self.docker.api.inspect_container(container.id)["State"]["Pid"]
        if not pid:
            raise LabError(f"container {container.name} does not run")
        self.exec(["sh", "-c", f"kill -KILL {pid}"])

    @property
    def disk(self) -> Path:
        """The directory that holds the host's disk."""
        return self.directory / "disk"

    def outside_path(self, inside: str | os.PathLike[str]) -> Path:
        """Return where a file of the host is seen from outside, also while the power is off.

        Files outside the host's own directories (/run, /etc, /var/lib and so on) are the machine's
        or its release's. Of a layered directory only what the host itself has written is there.
        """
        path = Path(inside)
        if path.is_relative_to("/run"):
            return self.directory / path.relative_to("/")
        for own in OWN_DISK:
            if path.is_relative_to(own):
                return self.disk / own.lstrip("/") / "data" / path.relative_to(own)
        # Reading the set-up blocks, and tests ask for other paths on an event loop.
        installed = [layer for layer in INSTALL_DIRECTORIES if Path(path).is_relative_to(layer)]
        for layer in installed if installed and not self.setup.release else LAYERED:
            if path.is_relative_to(layer):
                return self.disk / layer.lstrip("/") / "upper" / path.relative_to(layer)
        return path

    # --- what it is ---

    def set_up(self, setup: Setup) -> None:
        """Say how the host differs from the machine, before its first boot."""
        self.directory.mkdir(exist_ok=True)
        (self.directory / SETUP).write_text(json.dumps(dataclasses.asdict(setup)))

    @property
    def setup(self) -> Setup:
        """How the host differs from the machine."""
        return Setup(**json.loads((self.directory / SETUP).read_text()))

    def is_on(self) -> bool:
        """Return whether the host has power."""
        process = self.lab.record().hosts.get(self.index)
        return process is not None and process.is_alive

    @property
    def init_pid(self) -> int:
        """The machine's number of the host's first process.

        Raises:
            LabError: The host is off.
        """
        process = self.lab.record().hosts.get(self.index)
        if process is None or not process.is_alive:
            raise LabError(f"{self.name} is off: boot it first")
        return process.pid

    def engine_pid(self) -> int | None:
        """Return the machine's number of the dockerd process, None while there is none."""
        init = self.init_pid
        for pid in self.lab.cgroups.processes(self.name, "sys"):
            with contextlib.suppress(OSError):
                status = Path(f"/proc/{pid}/stat").read_text()
                if "(dockerd)" in status and int(status.rpartition(")")[2].split()[1]) == init:
                    return pid
        return None

    def own_processes(self) -> set[int]:
        """Return the ids of its init and engine, not those of containers and their shims."""
        pids = self.lab.cgroups.processes(self.name, "sys")
        return {pid for pid in pids if not _command(pid).startswith("containerd-shim")}

    def place(self) -> Place:
        """Return where programs of this host run, for `spawn` and `run`."""
        groups = tuple(self.lab.cgroups.directories(self.name, "user"))
        return Place(self.init_pid, ALL_NAMESPACES, groups)

    # --- running programs ---

    def exec(
        self,
        argv: Sequence[str | os.PathLike[str]],
        *,
        stdin_text: str | None = None,
        check: bool = True,
        timeout_s: float = 60.0,
        environment: Mapping[str, str] | None = None,
        cwd: str | os.PathLike[str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run a program on the host to its end; see `tests.lab.process.run`."""
        return run(
            argv,
            self.place(),
            stdin_text=stdin_text,
            check=check,
            timeout_s=timeout_s,
            environment=environment,
            cwd=cwd,
        )

    def popen(
        self,
        argv: Sequence[str | os.PathLike[str]],
        *,
        stdin: int | IO[bytes] | None = subprocess.DEVNULL,
        stdout: int | IO[bytes] | None = None,
        stderr: int | IO[bytes] | None = None,
        environment: Mapping[str, str] | None = None,
        cwd: str | os.PathLike[str] | None = None,
        tied: bool = True,
        session: bool = True,
    ) -> Process:
        """Start a program on the host; see `tests.lab.process.spawn`."""
        return spawn(
            argv,
            self.place(),
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            environment=environment,
            cwd=cwd,
            tied=tied,
            session=session,
        )

    # --- the network ---

    def cut(
        self, direction: str | Direction = Direction.BOTH, peers: Sequence[Host] | None = None
    ) -> None:
        """Cut the host off, on top of the cuts there are.

        Args:
            direction: "both"; "out" (it is not heard, but hears) or "in" (it hears nothing, but is
                heard).
            peers: From these hosts only; None is from everyone, the switch too.
        """
        with self.lab.changed_cuts() as record:
            indexes = None if peers is None else [peer.index for peer in peers]
            record.cuts = record.cuts.cut(self.index, Direction(direction), indexes)

    def heal(self) -> None:
        """Undo every cut that this host has a part in."""
        with self.lab.changed_cuts() as record:
            record.cuts = record.cuts.heal(self.index)

    def move(self, address: str) -> None:
        """Give the running host another address, until its next boot."""
        self.lab.switch.move(self.init_pid, address)
        self.address = address

    def link_flap(self) -> None:
        """Take the host's carrier away and give it back, each time until the host has seen it."""
        for up in (False, True):
            self.lab.switch.set_link(self.index, up=up)
            wait_for(
                lambda wanted=up: self._has_carrier() is wanted,  # type: ignore[misc]
                f"the carrier of {self.name} is {'up' if up else 'down'}",
                deadline_s=10,
            )

    def _has_carrier(self) -> bool:
        return '"LOWER_UP"' in network.tool(
            self.init_pid, ["ip", "-j", "link", "show", "dev", "eth0"]
        )

    # --- power ---

    def boot(self) -> None:
        """Power the host on and wait until its engine answers; one that is on is left alone.

        The disk is kept, /run is empty, the network namespace is new, name and addresses are the
        same.
        """
        if self.is_on():
            return
        groups = self.lab.cgroups
        groups.kill(self.name)
        groups.create(self.name, inner=True)
        for leaf in ("sys", "user"):
            groups.create(self.name, leaf)
        self._prepare_directory()
        with open(self.directory / "host.log", "ab") as log:
            helper = start_helper(
                "host",
                self._spec(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                environment=program_environment(),
                new_session=True,
            )
        self._keeper = helper.popen
        with self.lab.changed_cuts() as record:
            record.hosts[self.index] = ProcessId.of(helper.pid)
            record.cuts = record.cuts.power(self.index, on=True)
        self.lab.switch.plug(self.index, helper.pid)
        self.start_engine()
        self._load_images()

    def power_off(self) -> None:
        """Cut the power: the link falls silent first, so no peer is told; then everything dies."""
        with self.lab.changed_cuts() as record:
            record.cuts = record.cuts.power(self.index, on=False)
        process = self.lab.record().hosts.get(self.index)
        loop_devices = {}
        if process is not None and process.is_alive:
            loop_devices = loops.list_pool_devices(process.pid)
            os.kill(
                process.pid, signal.SIGKILL
            )  # PID 1 of its namespace: the kernel kills the rest
        self.lab.cgroups.kill(self.name)
        with self.lab.state.change(self.lab.id) as record:
            record.hosts[self.index] = None
        self.reap()
        self.lab.cgroups.remove(self.name)
        self.lab.switch.unplug(self.index)
        loops.wait_until_detached(loop_devices)

    def reap(self) -> None:
        """Collect the ended keeper process, and let go of the engine's client."""
        if self._keeper is not None:
            self._keeper.wait()
            self._keeper = None
        if client := self.__dict__.pop("docker", None):
            client.close()

    def _prepare_directory(self) -> None:
        """Wipe /run and write the few files a host has of its own in /etc."""
        shutil.rmtree(self.directory / "run", ignore_errors=True)
        (self.directory / "run" / "lock").mkdir(parents=True)
        etc = self.directory / "etc"
        etc.mkdir(exist_ok=True)
        neighbours = range(1, max(len(self.lab.record().hosts), self.index) + 1)
        names = [
            f"{network.host_address(self.lab.number, index)} host{index}" for index in neighbours
        ]
        files = {
            "hostname": self.name,
            "hosts": "\n".join(["127.0.0.1 localhost", "::1 localhost", *names]),
            # Nobody answers there, and its kernel says so at once.
            "resolv.conf": f"nameserver {network.switch_address(self.lab.number)}",
            "machine-id": uuid.uuid5(uuid.NAMESPACE_DNS, f"{self.name}.{self.lab.id}").hex,
        }
        for name, text in files.items():
            (etc / name).write_text(text + "\n")
        trusted = {"insecure-registries": [str(network.subnet(self.lab.number))]}
        own = {**trusted, **self.lab.record().engine, **self.setup.engine}
        settings = engine.settings(own)
        (self.directory / "daemon.json").write_text(json.dumps(settings, indent=1) + "\n")
        if self.setup.binaries and not self._binaries.exists():
            self.install_engine(self.setup.binaries)

    @property
    def _binaries(self) -> Path:
        """The folder whose programs the engine and its shims prefer to the system's."""
        return self.directory / "engine"

    def install_engine(self, folder: str | os.PathLike[str]) -> None:
        """Replace the engine's programs by those of a folder; its next start runs them."""
        self._binaries.mkdir(exist_ok=True)
        for name in engine.PROGRAMS:
            if (Path(folder) / name).is_file():
                fresh = self._binaries / f".{name}"
                shutil.copy(Path(folder) / name, fresh)
                fresh.rename(self._binaries / name)  # whoever runs the old file keeps it

    def upgrade(self, release: str) -> None:
        """Bring a host to another release, and restart its engine, while its containers run.

        Like a distribution's upgrade: programs that run keep their files, every new one is of the
        new release. Daemons of ours have to be restarted, since their Python is gone.

        Raises:
            LabError: The host runs the machine's own system.
        """
        if not self.setup.release:
            raise LabError(f"{self.name} runs the machine's own system, which is not upgraded")
        self.set_up(dataclasses.replace(self.setup, release=release))
        spec = self._release()
        assert spec is not None
        self.stop_engine()
        self.exec(["mount", "--bind", f"{spec['root']}/usr", "/usr"])
        self.exec(["mount", "-o", "remount,bind,ro", "/usr"])
        self.start_engine()

    def _spec(self) -> HostSpec:
        record, groups = self.lab.record(), self.lab.cgroups
        policy = "DROP" if record.forward_drop else "ACCEPT"
        shared = [
            *("/dev", "/tmp", str(releases.CHECKOUT), str(self.lab.state.root)),  # noqa: S108 - where tests keep files
            *(str(releases.cache_directory()), "/usr/lib/modules"),
        ]
        return {
            "name": self.name,
            "directory": str(self.directory),
            "release": self._release(),
            "shared": sorted(path for path in shared if Path(path).is_dir()),
            "cgroup_roots": groups.directories(self.name),
            "cgroup_leaves": groups.directories(self.name, "sys"),
            "cgroup_mounts": groups.mounts(),
            "cgroup_links": groups.links(),
            # The engine sets the policy DROP itself if it is the one that switches forwarding on.
            "ip_forward": not record.forward_drop,
            "boot_id": str(uuid.uuid4()),
            "commands": [["iptables", "-P", "FORWARD", policy]],
            "engine": ["dockerd"],
            "path": f"{self._binaries}:{SYSTEM_PATH}",
        }

    def _release(self) -> ReleaseSpec | None:
        """Give a host of another release its Python environment, and say what it consists of."""
        if not self.setup.release:
            return None
        root = releases.root_of(self.setup.release)
        prefix = releases.python_prefix()
        environment = self.directory / "environment"
        site = environment / SITE_PACKAGES
        site.mkdir(parents=True, exist_ok=True)
        (environment / "bin").mkdir(exist_ok=True)
        (environment / "pyvenv.cfg").write_text(f"home = {prefix}/bin\n")
        (site / "dray.pth").write_text(f"{prefix / SITE_PACKAGES}\n{releases.CHECKOUT}\n")
        python = environment / "bin/python"
        python.unlink(missing_ok=True)
        python.symlink_to(prefix / "bin/python3")
        shutil.copy(Path(sys.prefix, "bin/dray"), environment / "bin")
        return {"root": str(root), "environment": sys.prefix}

    # --- the engine ---

    def start_engine(self) -> None:
        """Start the engine and wait until it answers; one that runs is left alone.

        Raises:
            LabError: It does not answer in time; the message ends with its log.
        """
        ended = self.directory / ENGINE_ENDED
        if self.engine_pid() is None:
            ended.unlink(missing_ok=True)
            os.kill(self.init_pid, signal.SIGUSR1)
        try:
            wait_for(
                lambda: engine.answers(self.docker_socket) or ended.exists(),
                f"the engine of {self.name} answers",
                deadline_s=ENGINE_DEADLINE_S,
            )
        except LabError as err:
            raise LabError(f"{err}:\n{self.engine_log()}") from err
        if ended.exists():
            raise LabError(f"the engine of {self.name} has ended:\n{self.engine_log()}")

    def stop_engine(self) -> None:
        """Ask the engine to end and wait until it has; its containers run on (live-restore)."""
        self._end_engine(signal.SIGTERM)

    def kill_engine(self) -> None:
        """Kill the engine and wait until it has gone; its containers run on."""
        self._end_engine(signal.SIGKILL)

    def _end_engine(self, number: int) -> None:
        if pid := self.engine_pid():
            os.kill(pid, number)
            # The host's init writes the file a moment after the process has gone. Written later, it
            # would be taken for the end of the next engine.
            ended = self.directory / ENGINE_ENDED
            wait_for(
                lambda: self.engine_pid() is None and ended.exists(),
                f"the engine of {self.name} has ended",
                deadline_s=30,
            )

    def engine_log(self) -> str:
        """Return the end of the engine's log."""
        try:
            return (self.directory / "dockerd.log").read_text(errors="replace")[-LOG_TAIL_BYTES:]
        except FileNotFoundError:
            return "(no log)"

    def _load_images(self) -> None:
        """Load the lab's images at the first boot."""
        archive, marker = self.lab.record().archive, self.directory / "loaded"
        if archive and not marker.exists():
            self.load_images(Path(archive))
            marker.touch()

    def load_images(self, archive: Path) -> None:
        """Load an archive of images into the engine."""
        with open(archive, "rb") as file:
            self.docker.images.load(file)


def _command(pid: int) -> str:
    """Return the name of a process's program, "" if it has ended."""
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""
