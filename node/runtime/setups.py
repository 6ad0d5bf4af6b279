"""Describes what any container of the engine runs and mounts, whoever has created it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from dray.model import ContainerSpec


@dataclass(frozen=True, slots=True)
class ContainerSetup:
    """A container's effective configuration, which includes the defaults of its image.

    Attributes:
        spec: Its image, user, host name, command, mounts, and the variables that configure a
            database's files; all volumes have Docker's names.
        is_running: It runs, is paused, or is being restarted.
        project: Its project in dray or Compose, or its Swarm stack; empty: none.
        service: Its service there.
        task_id: Empty: it is no task of dray.
        mount_points: Where the engine mounts its volumes on the node, by name.
        started_unix_s: When it last started; 0: never, or not known.
        pid: Its main process; 0: it does not run.
        layers: The directory of its writable layer, then those of its image from the top down;
            empty: the engine does not name them.
        created_unix_s: When it was created; 0: not known.
    """

    name: str
    spec: ContainerSpec
    is_running: bool = False
    project: str = ""
    service: str = ""
    task_id: str = ""
    mount_points: Mapping[str, str] = field(default_factory=dict)
    container_id: str = ""
    started_unix_s: float = 0.0
    pid: int = 0
    layers: tuple[str, ...] = ()
    created_unix_s: float = 0.0
