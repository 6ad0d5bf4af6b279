"""Extracts the contents of a Swarm's secrets, which the Swarm gives only to its containers.

A temporary one-task service on this host mounts them, and the local engine reads them from it. The
task's image is empty and built here, with the host's own programs bind-mounted. So no registry is
needed, and the images that use the secrets do not matter. The contents pass only through the
engine's socket: never through a command line, label, log or file.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import secrets
import tarfile
from collections.abc import AsyncGenerator, Collection, Mapping
from pathlib import Path
from typing import Final

from dray.cli.swarm.engine_calls import (
    container_of,
    request_json,
    request_raw,
    tasks_of,
    with_query,
)
from dray.clock import Clock
from dray.docker_api.core.answers.log_frames import extract_stdout
from dray.docker_api.core.requests import get_object, get_string
from dray.docker_api.core.values import Json
from dray.docker_api.engine import Engine
from dray.errors import DeadlineExceeded, FailedPrecondition

__all__ = ["extract_secrets"]

_TASK_LIFETIME_S: Final = 120  # it then exits, in case this command cannot remove it
_START_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.2
_SYSTEM_DIRECTORIES: Final = ("usr", "bin", "lib", "lib64")  # the last three may link into usr
_CAT: Final = "/usr/bin/cat"
_SLEEP: Final = "/usr/bin/sleep"


async def extract_secrets(
    engine: Engine, clock: Clock, listed: Collection[Json]
) -> Mapping[str, bytes]:
    """Return the contents of secrets by name.

    Args:
        engine: That of a manager of the Swarm, on this host.
        clock: For the wait until the task runs.
        listed: The secrets, as the Swarm lists them.

    Raises:
        DrayError: The engine refuses, or the Swarm runs nothing on this host.
    """
    info = get_object(await request_json(engine, "GET", "/info"), "Swarm")
    node = get_string(info, "NodeID")
    node_spec = get_object(await request_json(engine, "GET", f"/nodes/{node}"), "Spec")
    if get_string(node_spec, "Availability") != "active":
        raise FailedPrecondition(
            "secrets can only be read by a task of the Swarm on this machine, and the Swarm "
            "starts none here",
            hint=(
                "run it on another manager, or set this one active for a moment: `docker node "
                "update --availability active`"
            ),
        )
    names = {
        get_string(secret, "ID"): get_string(get_object(secret, "Spec"), "Name")
        for secret in listed
    }
    directories = await asyncio.to_thread(_system_directories)
    spec = _helper_service_spec(node, names, directories)
    async with (
        _temporary_image(engine, directories) as image,
        _temporary_service(engine, clock, spec, image) as container,
    ):
        return {
            name: await _read_file(engine, container, f"/run/secrets/{secret_id}")
            for secret_id, name in names.items()
        }


def _system_directories() -> dict[str, bool]:
    """Return the host's program directories, and whether each is a symlink into /usr."""
    paths = {name: Path("/") / name for name in _SYSTEM_DIRECTORIES}
    return {name: path.is_symlink() for name, path in paths.items() if path.is_dir()}


@contextlib.asynccontextmanager
async def _temporary_image(
    engine: Engine, directories: Mapping[str, bool]
) -> AsyncGenerator[str, None]:
    """Yield the id of a temporary image with only mount points for the host's programs."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, is_link in directories.items():
            entry = tarfile.TarInfo(name)
            if is_link:
                entry.type, entry.linkname = tarfile.SYMTYPE, f"usr/{name}"
            else:
                entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(entry)
    name = f"dray-import:{secrets.token_hex(8)}"
    repository, _, tag = name.partition(":")
    uri = with_query("/images/create", fromSrc="-", repo=repository, tag=tag)
    await request_raw(engine, "POST", uri, buffer.getvalue())
    try:
        yield get_string(await request_json(engine, "GET", f"/images/{name}/json"), "Id")
    finally:
        await request_json(engine, "DELETE", with_query(f"/images/{name}", force="1"))


def _helper_service_spec(
    node: str, names: Mapping[str, str], directories: Mapping[str, bool]
) -> Json:
    """Return a service that has secrets, each under its id, and no image yet."""
    return {
        "Name": f"dray-import-{secrets.token_hex(8)}",
        "TaskTemplate": {
            "ContainerSpec": {
                "Command": [_SLEEP, str(_TASK_LIFETIME_S)],
                "StopSignal": "SIGKILL",
                "Mounts": [
                    {
                        "Type": "bind",
                        "Source": f"/{directory}",
                        "Target": f"/{directory}",
                        "ReadOnly": True,
                    }
                    for directory, is_link in directories.items()
                    if not is_link
                ],
                "Secrets": [
                    {
                        "File": {"Name": secret_id, "UID": "0", "GID": "0", "Mode": 0o400},
                        "SecretID": secret_id,
                        "SecretName": name,
                    }
                    for secret_id, name in names.items()
                ],
            },
            "Placement": {"Constraints": [f"node.id == {node}"]},
            "RestartPolicy": {"Condition": "none"},
            "LogDriver": {"Name": "none"},
        },
        "Mode": {"Replicated": {"Replicas": 1}},
    }


@contextlib.asynccontextmanager
async def _temporary_service(
    engine: Engine, clock: Clock, spec: Json, image: str
) -> AsyncGenerator[str, None]:
    """Create a one-task service, yield its container's id, and remove it afterwards."""
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
    service_id = get_string(await request_json(engine, "POST", "/services/create", spec), "ID")
    try:
        yield await _wait_for_container(engine, clock, service_id)
    finally:
        await request_json(engine, "DELETE", f"/services/{service_id}")
        await _wait_until_gone(engine, clock, service_id)


async def _wait_for_container(engine: Engine, clock: Clock, service: str) -> str:
    """Return the id of the container of a service's only task, when it runs."""
    deadline_s = clock.monotonic_s() + _START_TIMEOUT_S
    reason = "no task has started"
    while clock.monotonic_s() < deadline_s:
        for task in await tasks_of(engine, service):
            status = get_object(task, "Status")
            reason = (
                get_string(status, "Err")
                or get_string(status, "Message")
                or get_string(status, "State")
            )
            if get_string(status, "State") == "running":
                return container_of(task)
            if get_string(status, "State") in ("failed", "rejected", "complete"):
                raise FailedPrecondition(f"cannot read the Swarm's secrets: {reason}")
        await clock.sleep(_POLL_INTERVAL_S)
    raise DeadlineExceeded(
        f"the Swarm's secrets were not available within {_START_TIMEOUT_S:g} s: {reason}"
    )


async def _wait_until_gone(engine: Engine, clock: Clock, service: str) -> None:
    """Wait until a removed service has no task; until then its image is in use."""
    deadline_s = clock.monotonic_s() + _START_TIMEOUT_S
    while await tasks_of(engine, service) and clock.monotonic_s() < deadline_s:
        await clock.sleep(_POLL_INTERVAL_S)


async def _read_file(engine: Engine, container: str, path: str) -> bytes:
    """Return a file's content in a container."""
    request = {"AttachStdout": True, "AttachStderr": True, "User": "0", "Cmd": [_CAT, path]}
    created = await request_json(engine, "POST", f"/containers/{container}/exec", request)
    uri = f"/exec/{get_string(created, 'Id')}"
    stream = await engine.ask("POST", f"{uri}/start", body=b'{"Detach": false, "Tty": false}')
    status = (await request_json(engine, "GET", f"{uri}/json")).get("ExitCode")
    if stream.status >= 400 or status != 0:
        raise FailedPrecondition(f"a secret cannot be read at {path}: status {status}")
    return extract_stdout(stream.body)
