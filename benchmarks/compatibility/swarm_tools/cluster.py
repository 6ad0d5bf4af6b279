"""Three hosts that are a Docker Swarm or a cluster of dray, and are told by Docker's API alone."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.e2e.hosts import machines
from tests.lab import Host, Lab, LabError
from tests.lab.images import Image, image_archive, program_files
from tests.lab.swarm import ENGINE, form_swarm
from tests.lab.wait import wait_for

__all__ = ["FOLDER", "HOSTS", "SCENES", "Scene", "settled"]

FOLDER: Final = "/run/tools"  # of the manager: the files of the tools, and their home
HOSTS: Final = 3
LIMIT_S: Final = 60.0
COMMAND_LIMIT_S: Final = 240.0


@dataclass(frozen=True, slots=True)
class Scene:
    """The hosts; the first is the manager, and has the cluster behind `docker_host`."""

    lab: Lab
    docker_host: str

    @property
    def manager(self) -> Host:
        """The first host."""
        return self.lab.host(1)

    def run(self, *command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a program on the manager, in `FOLDER`, with `DOCKER_HOST` set."""
        self.manager.outside_path(FOLDER).mkdir(exist_ok=True)
        return self.manager.exec(
            command,
            check=False,
            cwd=FOLDER,
            timeout_s=COMMAND_LIMIT_S,
            environment={"DOCKER_HOST": self.docker_host, "HOME": FOLDER, **variables},
        )

    def write(self, name: str, text: str) -> None:
        """Write a file into that folder."""
        path = self.manager.outside_path(f"{FOLDER}/{name}")
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)

    def docker(self, *arguments: str) -> str:
        """Return what `docker` prints.

        Raises:
            LabError: It failed.
        """
        done = self.run("docker", *arguments)
        if done.returncode:
            raise LabError(f"docker {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    @contextlib.contextmanager
    def stack(self, name: str, program: Path, compose: str) -> Iterator[None]:
        """Have a stack for a while; in its file, the image `tool` runs the program."""
        config = {"Entrypoint": [f"/bin/{program.name}"], "Cmd": []}
        files = program_files(str(program.absolute()))
        archive = image_archive([Image("tool:latest", files, config)])
        for host in self.lab.hosts:
            host.load_images(archive)
        self.write("stack.yml", compose)
        self.docker("stack", "deploy", "--resolve-image", "never", "-c", "stack.yml", name)
        yield
        self.docker("stack", "rm", name)
        wait_for(
            lambda: not any(host.containers() for host in self.lab.hosts),
            f"the stack {name} is gone",
            deadline_s=LIMIT_S,
            poll_s=0.5,
        )


def settled[T](look: Callable[[], T], wanted: T) -> T | str:
    """Look until what is wanted is seen, or for a minute; return what was seen last."""
    deadline_s = time.monotonic() + LIMIT_S
    while True:
        seen: T | str
        try:
            seen = look()
        except (LabError, ValueError) as error:  # it does not listen yet, or answers no JSON
            seen = str(error)[-200:]
        if seen == wanted or time.monotonic() > deadline_s:
            return seen
        time.sleep(1.0)


@contextlib.contextmanager
def _swarm() -> Iterator[Scene]:
    with Lab.up(HOSTS, engine=ENGINE) as lab:
        form_swarm(lab.hosts, managers=1)
        yield Scene(lab, "unix:///run/docker.sock")


@contextlib.contextmanager
def _dray() -> Iterator[Scene]:
    with Lab.up(HOSTS) as lab, machines(lab, HOME="/run") as made:
        made.form(managers=1)
        yield Scene(lab, "unix:///run/dray/docker.sock")


SCENES: Final[Mapping[str, Callable[[], contextlib.AbstractContextManager[Scene]]]] = {
    "swarm": _swarm,
    "dray": _dray,
}
