"""Applies the flags of `dray run` that are written like Compose keys to a service."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.errors import UsageError
from dray.model import PullPolicy, ServiceSpec, string_map

_PATH: Final = "/command-line.yaml"


@dataclass(frozen=True, slots=True)
class RunOverrides:
    """The values of `--volume`, `--publish`, `--cap-add`, `--cap-drop` and `--pull never`."""

    volumes: Sequence[str] = ()
    ports: Sequence[str] = ()
    cap_add: Sequence[str] = ()
    cap_drop: Sequence[str] = ()
    never_pulls: bool = False

    def parse(self, environment: Mapping[str, str]) -> Loaded:
        """Return them as a project of one service; paths are relative to the working directory.

        Raises:
            UsageError: One is malformed.
        """
        keys = ("volumes", "ports", "cap_add", "cap_drop")
        service = {key: list(dict.fromkeys(getattr(self, key))) for key in keys}
        names = [text.partition(":")[0] for text in self.volumes if text[:1] not in "./~"]
        document = {
            "services": {"run": {"image": "none", **service}},
            "volumes": {name: {"name": name} for name in names},
        }
        home = string_map({"HOME": environment.get("HOME", "")})
        request = LoadRequest((_PATH,), "run", os.getcwd(), environment=home, env_files=())
        text = json.dumps(document, ensure_ascii=False).replace("$", "$$")
        loaded = load(request, _OneFile(os.fsencode(text)))
        if isinstance(loaded, Rejected) or loaded.refusals:
            problem = (loaded.problems if isinstance(loaded, Rejected) else loaded.refusals)[0]
            path = problem.path.removeprefix("services.run.")
            raise UsageError(f"{path} of the run: {problem.message}", hint="see `dray run --help`")
        return loaded

    def apply(self, service: ServiceSpec, parsed: Loaded) -> ServiceSpec:
        """Return a service with the result of `parse`."""
        (flags,) = parsed.project.services
        old, new = service.task.container, flags.task.container
        targets = {mount.target for mount in new.mounts}
        added, dropped = set(new.security.cap_add), set(new.security.cap_drop)
        container = replace(
            old,
            image=replace(old.image, pull_policy=PullPolicy.NEVER)
            if self.never_pulls
            else old.image,
            mounts=(*(mount for mount in old.mounts if mount.target not in targets), *new.mounts),
            security=replace(
                old.security,
                cap_add=tuple(sorted({*old.security.cap_add, *added} - dropped)),
                cap_drop=tuple(sorted(set(old.security.cap_drop) - added | dropped)),
            ),
        )
        task = replace(service.task, container=container)
        return replace(service, task=task, ports=flags.ports or service.ports)


@dataclass(frozen=True, slots=True)
class _OneFile:
    """A `FileSystem` with only the generated Compose file."""

    content: bytes

    def read(self, path: str, bytes_max: int) -> bytes | None:
        return self.content[: bytes_max + 1] if self.exists(path) else None

    def exists(self, path: str) -> bool:
        return path == _PATH
