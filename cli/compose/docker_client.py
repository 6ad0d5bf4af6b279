"""Runs the local `docker` command to inspect, build, tag and push images."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TextIO

from dray.cli.compose.build_command import BuildCommand
from dray.cli.compose.credentials import credentials_of
from dray.errors import FailedPrecondition
from dray.images import DOCKER_HUB

__all__ = [
    "LocalImage",
    "build",
    "compose_volumes",
    "credentials_of",
    "has_docker",
    "local_images",
    "push",
    "tag_image",
]

ASK_LIMIT_S: Final = 30.0
_INSPECT_FORMAT: Final = "{{.Id}} {{json .RepoDigests}} {{json .}}"
# buildx timestamps its default attestations, which would give every build a new image id.
_BUILD_ENVIRONMENT: Final = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}


@dataclass(frozen=True, slots=True)
class LocalImage:
    """An image in the local Docker engine.

    Attributes:
        image_id: The engine's id, "sha256:…".
        digest: Its digest in the registry that its name refers to, "sha256:…"; empty if not there.
        content: A digest of one platform's layers and config, "sha256:…", for containerd's image
            store, where the id also depends on the build time. Empty if the id suffices.
    """

    image_id: str
    digest: str = ""
    content: str = ""


def local_images(references: Iterable[str]) -> dict[str, LocalImage]:
    """Inspect the given references, and return those that exist locally.

    Raises:
        FailedPrecondition: There is no docker command, or its engine does not respond.
    """
    images = {}
    for reference in references:
        result = _docker("docker", "image", "inspect", "--format", _INSPECT_FORMAT, reference)
        if result.returncode == 0:
            images[reference] = _local_image(reference, result.stdout)
        elif "No such image" not in result.stderr:
            raise FailedPrecondition(f"cannot list Docker's images: {result.stderr.strip()}")
    return images


def _local_image(reference: str, output: str) -> LocalImage:
    image_id, _, rest = output.strip().partition(" ")
    digests, _, inspection = rest.partition(" ")
    name = reference.partition("@")[0]
    name = name if ":" not in name.rpartition("/")[2] else name.rpartition(":")[0]
    name = name.removeprefix(f"{DOCKER_HUB}/")  # Docker leaves its own registry out
    known = dict(text.split("@", 1) for text in json.loads(digests or "null") or ())
    # Only containerd's image store uses the registry digest as the image id.
    content = (
        _content_digest(json.loads(inspection)) if inspection and image_id in known.values() else ""
    )
    return LocalImage(image_id, known.get(name, ""), content)


def _content_digest(inspection: dict[str, Any]) -> str:
    """Return a digest of the parts of an image that affect a running container."""
    parts = {key: inspection.get(key) for key in ("Os", "Architecture", "Variant", "RootFS")}
    # Engines differ in which unset fields they include.
    config = inspection.get("Config") or {}
    parts["Config"] = {key: value for key, value in config.items() if value}
    return f"sha256:{hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()}"


def tag_image(image_id: str, reference: str) -> None:
    """Add a tag to a local image.

    Raises:
        FailedPrecondition: Docker refused.
    """
    result = _docker("docker", "tag", image_id, reference)
    if result.returncode:
        raise FailedPrecondition(f"docker tag {reference}: {result.stderr.strip()}")


def build(command: BuildCommand, err: TextIO, environment: Mapping[str, str]) -> None:
    """Build one image.

    Args:
        command: The build command.
        err: Receives Docker's output.
        environment: The docker command's environment.

    Raises:
        FailedPrecondition: The build failed; Docker has printed why.
    """
    print(f"building {command.image} for {command.service}", file=err, flush=True)
    what = f"building {command.image}"
    _run(command.command, what, err, command.stdin, _BUILD_ENVIRONMENT | dict(environment))


def push(reference: str, err: TextIO) -> None:
    """Push an image to the registry in its name.

    Raises:
        FailedPrecondition: The push failed; Docker has printed why.
    """
    print(f"pushing {reference}", file=err, flush=True)
    _run(("docker", "push", "--quiet", reference), f"pushing {reference}", err)


def _run(
    command: tuple[str, ...],
    what: str,
    err: TextIO,
    stdin: str = "",
    environment: Mapping[str, str] | None = None,
) -> None:
    _require_docker()
    done = subprocess.run(
        command,
        input=stdin,
        text=True,
        stdout=err.fileno(),
        stderr=err.fileno(),
        env=environment,
        check=False,
    )
    if done.returncode:
        raise FailedPrecondition(f"{what} failed with status {done.returncode}")


def _docker(*command: str) -> subprocess.CompletedProcess[str]:
    _require_docker()
    try:
        return subprocess.run(
            command, capture_output=True, text=True, timeout=ASK_LIMIT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise FailedPrecondition(
            f"the Docker engine of this machine has not answered `{' '.join(command[:3])}` for"
            f" {ASK_LIMIT_S:g} s",
            hint="check that `docker ps` works, then repeat the command",
        ) from error


def compose_volumes(project: str) -> frozenset[str]:
    """Return the volumes that `docker compose` has created for a project on this host.

    The result is empty if the local Docker cannot be queried: this host may be only a client.
    """
    label = f"label=com.docker.compose.project={project}"
    try:
        result = _docker("docker", "volume", "ls", "--quiet", "--filter", label)
    except FailedPrecondition:
        return frozenset()
    return frozenset(result.stdout.split()) if result.returncode == 0 else frozenset()


def has_docker() -> bool:
    """Return whether this host has the docker command."""
    return shutil.which("docker") is not None


def _require_docker() -> None:
    if not has_docker():
        raise FailedPrecondition(
            "building images needs the docker command, which is not on this machine's PATH",
            hint="install it, or push the image from elsewhere and use --no-build",
        )
