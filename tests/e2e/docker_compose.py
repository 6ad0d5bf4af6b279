"""Runs a project with the real Compose on a host of the lab."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Final

from tests.lab import Host

# Debian 12 has Compose 1. Another one is named like this: DRAY_LAB_COMPOSE=/path/docker-compose
PROGRAM: Final = os.environ.get("DRAY_LAB_COMPOSE", "docker-compose")


class ComposeProject:
    """A directory of one host, and the containers that Compose makes of it."""

    def __init__(self, host: Host, name: str, files: Mapping[str, str]) -> None:
        self.host = host
        self.name = name
        self.directory = f"/var/lib/sites/{name}"
        for path, text in files.items():
            self.write(path, text)

    def write(self, path: str, text: str) -> None:
        """Write a file of the project."""
        script = 'mkdir -p "${0%/*}" && cat >"$0"'
        self.host.exec(["sh", "-c", script, f"{self.directory}/{path}"], stdin_text=text)

    def read(self, path: str) -> str:
        """Return a file of the project."""
        return self.host.exec(["cat", f"{self.directory}/{path}"]).stdout

    def compose(self, *arguments: str, check: bool = True) -> str:
        """Run a command of Compose in the project's directory."""
        script = 'cd "$0" && exec "$@"'
        return self.host.exec(
            ["sh", "-c", script, self.directory, PROGRAM, *arguments],
            check=check,
            timeout_s=180.0,
            environment={"HOME": "/run", "DOCKER_BUILDKIT": "0"},
        ).stdout

    def list_states(self) -> dict[str, tuple[str, str]]:
        """Return the state and the restart policy of each container that Compose has created."""
        label = "label=com.docker.compose.oneoff=False"
        ids = self.host.exec(["docker", "ps", "-aqf", label]).stdout.split()
        details = json.loads(self.host.exec(["docker", "inspect", *ids]).stdout) if ids else ()
        return {
            labels["com.docker.compose.service"]: (
                container["State"]["Status"],
                container["HostConfig"]["RestartPolicy"]["Name"] or "no",
            )
            for container in details
            if (labels := container["Config"]["Labels"])["com.docker.compose.project"] == self.name
            if "dray.project" not in labels
        }
