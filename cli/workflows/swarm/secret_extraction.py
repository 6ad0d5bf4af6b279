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

from dray.cli.workflows.swarm.engine_calls import call_swarm, get_container_id, list_tasks
from dray.clock import Clock
from dray.docker_api.core.answers.log_frames import extract_stdout
from dray.docker_api.core.values import Json, get_object, get_string
from dray.errors import DeadlineExceeded, FailedPrecondition
from dray.machine.engine_client import EngineClient
from dray.utils.polling import poll

_TASK_LIFETIME_S: Final = 120  # it then exits, in case this command cannot remove it
_START_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.2
_SYSTEM_DIRECTORIES: Final = ("usr", "bin", "lib", "lib64")  # the last three may link into usr
_CAT_PATH: Final = "/usr/bin/cat"
_SLEEP_PATH: Final = "/usr/bin/sleep"


async def extract_secrets(
    engine: EngineClient, clock: Clock, listed: Collection[Json]
) -> Mapping[str, bytes]:
    """Return the contents of secrets by name.

    Args:
        engine: That of a manager of the Swarm, on this host.
        clock: For the wait until the task runs.
        listed: The secrets, as the Swarm lists them.

    Raises:
        DrayError: The engine refuses, or the Swarm runs nothing on this host.
    """
    info = get_object(await call_swarm(engine, lambda api: api.info()), "Swarm")
    node = get_string(info, "NodeID")
    node_spec = get_object(await call_swarm(engine, lambda api: api.inspect_node(node)), "Spec")
    if get_string(node_spec, "Availability") != "active":
        raise FailedPrecondition(
            "secrets can only be read by a Swarm task on this host, and the Swarm starts none here",
            hint=(
                "run it on another manager, or set this one active for a moment: `docker node "
                "update --availability active`"
            ),
        )
    names = {
        get_string(secret, "ID"): get_string(get_object(secret, "Spec"), "Name")
        for secret in listed
    }
    directories = await asyncio.to_thread(_find_system_directories)
    spec = _build_helper_service_spec(node, names, directories)
    async with (
        _temporary_image(engine, directories) as image,
        _temporary_service(engine, clock, spec, image) as container,
    ):
        return {
            name: await _read_container_file(engine, container, f"/run/secrets/{secret_id}")
            for secret_id, name in names.items()
        }


def _find_system_directories() -> dict[str, bool]:
    """Return the host's program directories, and whether each is a symlink into /usr."""
    paths = {name: Path("/") / name for name in _SYSTEM_DIRECTORIES}
    return {name: path.is_symlink() for name, path in paths.items() if path.is_dir()}


@contextlib.asynccontextmanager
async def _temporary_image(
    engine: EngineClient, directories: Mapping[str, bool]
) -> AsyncGenerator[str]:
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
    await call_swarm(
        engine, lambda api: api.import_image_from_data(buffer.getvalue(), repository, tag)
    )
    try:
        yield get_string(await call_swarm(engine, lambda api: api.inspect_image(name)), "Id")
    finally:
        await call_swarm(engine, lambda api: api.remove_image(name, force=True))


def _build_helper_service_spec(
    node: str, names: Mapping[str, str], directories: Mapping[str, bool]
) -> Json:
    """Return a service that has secrets, each under its id, and no image yet."""
    return {
        "Name": f"dray-import-{secrets.token_hex(8)}",
        "TaskTemplate": {
            "ContainerSpec": {
                "Command": [_SLEEP_PATH, str(_TASK_LIFETIME_S)],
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
    engine: EngineClient, clock: Clock, spec: Json, image: str
) -> AsyncGenerator[str]:
    """Create a one-task service, yield its container's id, and remove it afterwards."""
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
    # `create_service` would look up a registry login, which this local image does not need.
    created = await call_swarm(
        engine, lambda api: api.post_verbatim("/services/create", spec).json()
    )
    service_id = get_string(created, "ID")
    try:
        yield await _wait_for_container(engine, clock, service_id)
    finally:
        await call_swarm(engine, lambda api: api.remove_service(service_id))
        await _wait_until_tasks_removed(engine, clock, service_id)


async def _wait_for_container(engine: EngineClient, clock: Clock, service: str) -> str:
    """Return the id of the container of a service's only task, when it runs."""
    reason = "no task has started"
    async for _ in poll(clock, _POLL_INTERVAL_S, _START_TIMEOUT_S):
        for task in await list_tasks(engine, service):
            status = get_object(task, "Status")
            reason = (
                get_string(status, "Err")
                or get_string(status, "Message")
                or get_string(status, "State")
            )
            if get_string(status, "State") == "running":
                return get_container_id(task)
            if get_string(status, "State") in ("failed", "rejected", "complete"):
                raise FailedPrecondition(f"cannot read the Swarm's secrets: {reason}")
    raise DeadlineExceeded(
        f"the Swarm's secrets were not available within {_START_TIMEOUT_S:g} s: {reason}"
    )


async def _wait_until_tasks_removed(engine: EngineClient, clock: Clock, service: str) -> None:
    """Wait until a removed service has no task; until then its image is in use."""
    async for _ in poll(clock, _POLL_INTERVAL_S, _START_TIMEOUT_S):
        if not await list_tasks(engine, service):
            return


async def _read_container_file(engine: EngineClient, container: str, path: str) -> bytes:
    """Return a file's content in a container."""
    created = await call_swarm(
        engine, lambda api: api.exec_create(container, [_CAT_PATH, path], user="0")
    )
    exec_id = get_string(created, "Id")
    # `exec_start` loses output that arrives together with the response's headers.
    response = await call_swarm(
        engine,
        lambda api: api.post_verbatim(f"/exec/{exec_id}/start", {"Detach": False, "Tty": False}),
    )
    status = (await call_swarm(engine, lambda api: api.exec_inspect(exec_id))).get("ExitCode")
    if status != 0:
        raise FailedPrecondition(
            f"cannot read the secret at {path}: cat exited with status {status}"
        )
    return extract_stdout(response.content)
