"""Has a Swarm hand its secrets over: only containers of its services are given their content.

A service of one task mounts them, on this machine, and this machine's engine reads them there. The
task's image is made here and empty; its programs are the machine's own. So no registry is asked,
and it does not matter what the images hold that use the secrets. Content passes through the
engine's socket alone: it is in no command line, label, log or file.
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

from dray.cli.docker_api.core.answers.log_frames import standard_output
from dray.cli.docker_api.core.requests import part, text
from dray.cli.docker_api.core.values import Json
from dray.cli.docker_api.engine import Engine
from dray.cli.swarm.engine_calls import (
    ask_engine,
    container_of,
    query,
    tasks_of,
    tell_engine,
)
from dray.clock import Clock
from dray.errors import DeadlineExceeded, FailedPrecondition

__all__ = ["handed_over"]

_LIFE_S: Final = 120  # then the task ends by itself, if this command could not end it
_START_S: Final = 60.0
_LOOK_AGAIN_S: Final = 0.2
_FOLDERS: Final = ("usr", "bin", "lib", "lib64")  # the last three may be links into the first
_CAT: Final = "/usr/bin/cat"
_SLEEP: Final = "/usr/bin/sleep"


async def handed_over(
    engine: Engine, clock: Clock, listed: Collection[Json]
) -> Mapping[str, bytes]:
    """Return the contents of secrets by name.

    Args:
        engine: That of a manager of the Swarm, on this machine.
        clock: For the wait until the task runs.
        listed: The secrets, as the Swarm lists them.

    Raises:
        DrayError: The engine refuses, or the Swarm runs nothing on this machine.
    """
    info = part(await ask_engine(engine, "GET", "/info"), "Swarm")
    node = text(info, "NodeID")
    own = part(await ask_engine(engine, "GET", f"/nodes/{node}"), "Spec")
    if text(own, "Availability") != "active":
        raise FailedPrecondition(
            "secrets can only be read by a task of the Swarm on this machine, and the Swarm "
            "starts none here",
            hint=(
                "run it on another manager, or set this one active for a moment: `docker node "
                "update --availability active`"
            ),
        )
    names = {text(each, "ID"): text(part(each, "Spec"), "Name") for each in listed}
    places = await asyncio.to_thread(_places)
    spec = _spec(node, names, places)
    async with _image(engine, places) as image, _task(engine, clock, spec, image) as container:
        return {
            name: await _read(engine, container, f"/run/secrets/{own_id}")
            for own_id, name in names.items()
        }


def _places() -> dict[str, bool]:
    """Return the folders of this machine's programs, and whether each is a link into /usr."""
    found = {name: Path("/") / name for name in _FOLDERS}
    return {name: path.is_symlink() for name, path in found.items() if path.is_dir()}


@contextlib.asynccontextmanager
async def _image(engine: Engine, places: Mapping[str, bool]) -> AsyncGenerator[str, None]:
    """Give the id of an image that has places for the machine's own programs alone."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, is_link in places.items():
            place = tarfile.TarInfo(name)
            if is_link:
                place.type, place.linkname = tarfile.SYMTYPE, f"usr/{name}"
            else:
                place.type, place.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(place)
    name = f"dray-import:{secrets.token_hex(8)}"
    repository, _, tag = name.partition(":")
    uri = query("/images/create", fromSrc="-", repo=repository, tag=tag)
    await tell_engine(engine, "POST", uri, buffer.getvalue())
    try:
        yield text(await ask_engine(engine, "GET", f"/images/{name}/json"), "Id")
    finally:
        await ask_engine(engine, "DELETE", query(f"/images/{name}", force="1"))


def _spec(node: str, names: Mapping[str, str], places: Mapping[str, bool]) -> Json:
    """Return a service that has secrets, each under its id, and no image yet."""
    return {
        "Name": f"dray-import-{secrets.token_hex(8)}",
        "TaskTemplate": {
            "ContainerSpec": {
                "Command": [_SLEEP, str(_LIFE_S)],
                "StopSignal": "SIGKILL",
                "Mounts": [
                    {"Type": "bind", "Source": f"/{each}", "Target": f"/{each}", "ReadOnly": True}
                    for each, is_link in places.items()
                    if not is_link
                ],
                "Secrets": [
                    {
                        "File": {"Name": own_id, "UID": "0", "GID": "0", "Mode": 0o400},
                        "SecretID": own_id,
                        "SecretName": name,
                    }
                    for own_id, name in names.items()
                ],
            },
            "Placement": {"Constraints": [f"node.id == {node}"]},
            "RestartPolicy": {"Condition": "none"},
            "LogDriver": {"Name": "none"},
        },
        "Mode": {"Replicated": {"Replicas": 1}},
    }


@contextlib.asynccontextmanager
async def _task(engine: Engine, clock: Clock, spec: Json, image: str) -> AsyncGenerator[str, None]:
    """Give the id of the container of a service's only task."""
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
    own_id = text(await ask_engine(engine, "POST", "/services/create", spec), "ID")
    try:
        yield await _container(engine, clock, own_id)
    finally:
        await ask_engine(engine, "DELETE", f"/services/{own_id}")
        await _gone(engine, clock, own_id)


async def _container(engine: Engine, clock: Clock, service: str) -> str:
    """Return the id of the container of a service's only task, when it runs."""
    deadline_s = clock.monotonic_s() + _START_S
    said = "no task has started"
    while clock.monotonic_s() < deadline_s:
        for task in await tasks_of(engine, service):
            status = part(task, "Status")
            said = text(status, "Err") or text(status, "Message") or text(status, "State")
            if text(status, "State") == "running":
                return container_of(task)
            if text(status, "State") in ("failed", "rejected", "complete"):
                raise FailedPrecondition(f"cannot read the Swarm's secrets: {said}")
        await clock.sleep(_LOOK_AGAIN_S)
    raise DeadlineExceeded(f"the Swarm's secrets were not available within {_START_S:g} s: {said}")


async def _gone(engine: Engine, clock: Clock, service: str) -> None:
    """Wait until a removed service has no task: its image is in use as long."""
    deadline_s = clock.monotonic_s() + _START_S
    while await tasks_of(engine, service) and clock.monotonic_s() < deadline_s:
        await clock.sleep(_LOOK_AGAIN_S)


async def _read(engine: Engine, container: str, path: str) -> bytes:
    """Return a file's content in a container."""
    asked = {"AttachStdout": True, "AttachStderr": True, "User": "0", "Cmd": [_CAT, path]}
    made = await ask_engine(engine, "POST", f"/containers/{container}/exec", asked)
    uri = f"/exec/{text(made, 'Id')}"
    stream = await engine.ask("POST", f"{uri}/start", body=b'{"Detach": false, "Tty": false}')
    status = (await ask_engine(engine, "GET", f"{uri}/json")).get("ExitCode")
    if stream.status >= 400 or status != 0:
        raise FailedPrecondition(f"a secret cannot be read at {path}: status {status}")
    return standard_output(stream.body)
