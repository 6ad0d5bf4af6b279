"""Inspects, builds, tags, saves and pushes images on the engine that the `docker` command uses.

Builds and pushes run that command, which has BuildKit and prints Docker's own progress. Everything
else uses the `docker` SDK, which is imported only when there is something to ask.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
import shutil
import tempfile
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, TextIO

from dray.deploy.images.build_command import BUILD_ENVIRONMENT, BuildCommand
from dray.errors import DrayError, FailedPrecondition
from dray.images import DOCKER_HUB, compute_content_digest
from dray.utils.programs import PIPE, STDOUT, run_program, start_program
lazy from dray.deploy.images.build_output import BuildOutputFilter

if TYPE_CHECKING:
    from dray.machine.engine_client import EngineSession


ENGINE_TIMEOUT_S: Final = 30.0
ARCHIVE_CHUNK_BYTES: Final = 1_048_576
REMOTE_BUILD_HINT: Final = "build on a node: `DOCKER_HOST=ssh://USER@NODE dray up --build`"
_PLATFORM_KEYS: Final = ("os", "architecture", "variant")
_ERROR_CHARACTERS_MAX: Final = 2_000


@dataclass(frozen=True, slots=True)
class LocalImage:
    """An image in the local Docker engine.

    Attributes:
        image_id: The engine's id, "sha256:…".
        registry_digest: Its digest in the registry that its name refers to, "sha256:…"; empty if
            not there.
        content_digest: A digest of one platform's layers and config, "sha256:…", for containerd's
            image store, where the id also depends on the build time. Empty if the id suffices.
        layers: The digests of its layers, the lowest first. Empty: it can only be sent whole.
        architecture: The one that these layers are for; the image may have others too.
        platforms: All that it has, such as "linux/arm/v7". Empty: the engine does not list them.
        content: Like `content_digest`, but for either store. Empty: unknown.
        age_s: The time since it got a tag, or else since it was built. None: unknown.
    """

    image_id: str
    registry_digest: str = ""
    content_digest: str = ""
    layers: tuple[str, ...] = ()
    architecture: str = ""
    platforms: tuple[str, ...] = ()
    content: str = ""
    age_s: float | None = None


def inspect_local_images(references: Iterable[str]) -> dict[str, LocalImage]:
    """Inspect the given references, and return those that exist locally.

    Raises:
        FailedPrecondition: There is no docker command, or its engine does not respond.
    """
    references = tuple(references)
    if not references:
        return {}
    from docker.errors import ImageNotFound

    images = {}
    with _open_engine_session("inspect the local images") as api:
        # The engine may be in a virtual machine or on another host, with its own clock.
        read_now = functools.cache(lambda: _parse_time(api.info().get("SystemTime")))
        for reference in references:
            with contextlib.suppress(ImageNotFound):
                inspection = api.inspect_image(reference)
                image = _parse_inspection(reference, inspection)
                if inspection.get("Descriptor"):  # containerd's store, from Docker 28 on
                    image = replace(image, platforms=_fetch_platforms(api, image.image_id))
                # The classic store records no time for a pull or a load.
                tagged = _parse_time((inspection.get("Metadata") or {}).get("LastTagTime"))
                if (since := tagged or _parse_time(inspection.get("Created"))) and (
                    now := read_now()
                ):
                    image = replace(image, age_s=(now - since).total_seconds())
                images[reference] = image
    return images


def _parse_time(text: str | None) -> datetime | None:
    """Return one of the engine's timestamps; it writes the year 1 for none."""
    with contextlib.suppress(ValueError):  # then it is unknown
        if (moment := datetime.fromisoformat(text or "")).year > 1:
            return moment
    return None


def _fetch_platforms(api: EngineSession, image_id: str) -> tuple[str, ...]:
    """Return the platforms of an image whose content the engine has; if it has none, all."""
    url = f"{api.base_url}/v{api.api_version}/images/{image_id}/json?manifests=1"
    manifests = api.get(url, timeout=api.timeout).json().get("Manifests") or ()
    images = [manifest for manifest in manifests if manifest.get("ImageData")]
    complete = [image for image in images if image.get("Available")]
    platforms = (image["ImageData"]["Platform"] for image in complete or images)
    names = {"/".join(filter(None, map(item.get, _PLATFORM_KEYS))) for item in platforms}
    return tuple(sorted(names))


def fetch_engine_platform() -> str:
    """Return the platform that the engine builds for by default."""
    with _open_engine_session("build images") as api:
        version = api.version()
    return f"{version.get('Os')}/{version.get('Arch')}"


def _parse_inspection(reference: str, inspection: dict[str, Any]) -> LocalImage:
    image_id = inspection["Id"]
    name = reference.partition("@")[0]
    name = name if ":" not in name.rpartition("/")[2] else name.rpartition(":")[0]
    name = name.removeprefix(f"{DOCKER_HUB}/")  # Docker leaves its own registry out
    digests = dict(text.split("@", 1) for text in inspection.get("RepoDigests") or ())
    # Only containerd's image store uses the registry digest as the image id.
    is_classic = image_id not in digests.values()
    layers = tuple((inspection.get("RootFS") or {}).get("Layers") or ())
    architecture = inspection.get("Architecture") or ""
    is_single = architecture and is_classic  # that store has one platform for a name
    platforms = (f"{inspection.get('Os') or 'linux'}/{architecture}",) if is_single else ()
    # An engine may describe nothing of an incomplete image; all builds would then look alike.
    content = compute_content_digest(inspection) if architecture else ""
    named = "" if is_classic else content
    return LocalImage(
        image_id, digests.get(name, ""), named, layers, architecture, platforms, content
    )


def is_unknown_to_registry(reference: str) -> bool:
    """Return whether a registry responds, but shows no such image to a user without a login."""
    with _open_engine_session(f"look up {reference}") as api:
        url = f"{api.base_url}/v{api.api_version}/distribution/{reference}/json"
        return api.get(url, timeout=api.timeout).status_code in (401, 403, 404)


def tag_image(image_id: str, reference: str) -> None:
    """Add a tag to a local image.

    Raises:
        FailedPrecondition: Docker refused.
    """
    from docker.utils import parse_repository_tag

    with _open_engine_session(f"tag {reference}") as api:
        api.tag(image_id, *parse_repository_tag(reference))


def untag_image(reference: str) -> None:
    """Remove a tag of a local image, if there is one; the image goes with its last tag.

    Raises:
        FailedPrecondition: Docker refused.
    """
    if inspect_local_images([reference]):
        with _open_engine_session(f"remove {reference}") as api:
            api.remove_image(reference)


async def save_image(reference: str, platform: str = "") -> AsyncGenerator[bytes]:
    """Yield the `docker save` archive of a local image, or of one of its platforms, in chunks.

    Raises:
        FailedPrecondition: Docker refused, or the archive is incomplete.
    """
    from dray.machine.engine_client import EngineClient, dial_docker_command

    def request(api: EngineSession) -> Iterable[bytes]:
        if platform:  # the SDK has no argument for it
            fields = dict(zip(_PLATFORM_KEYS, platform.split("/"), strict=False))
            api.params = {"platform": json.dumps(fields)}
        chunks: Iterable[bytes] = api.get_image(reference, ARCHIVE_CHUNK_BYTES)
        return chunks

    engine = EngineClient(dial_docker_command)  # no timeout: a large image starts after minutes
    archive = engine.stream(request)
    try:
        async with contextlib.aclosing(archive):
            async for chunk in archive:
                yield chunk
    except DrayError as error:
        raise FailedPrecondition(f"cannot save {reference}: {error.message}") from error


def build_image(command: BuildCommand, err: TextIO, environment: Mapping[str, str]) -> None:
    """Build one image.

    Args:
        err: Receives Docker's output.

    Raises:
        FailedPrecondition: The build failed; Docker has printed why.
    """
    print(f"building {command.image} for {command.service}", file=err, flush=True)
    what = f"building {command.image}"
    variables = BUILD_ENVIRONMENT | dict(environment)
    if (output := BuildOutputFilter(command, variables)).has_secrets or not err.isatty():
        _run_filtered(command, what, err, variables, output)
    else:
        _run_docker_command(command.command, what, err, command.stdin, variables)


def _run_filtered(
    command: BuildCommand,
    action: str,
    err: TextIO,
    environment: Mapping[str, str],
    output: BuildOutputFilter,
) -> None:
    """Build without colours, and without the secret arguments that BuildKit prints in each step."""
    _require_docker()
    tail = ""
    with tempfile.TemporaryFile() as source:
        source.write(command.stdin.encode(errors="replace"))
        source.seek(0)
        with start_program(
            command.command, stdin=source, stdout=PIPE, stderr=STDOUT, env=environment
        ) as process:
            assert process.stdout is not None
            try:
                for data in process.stdout:
                    line = output.clean(data)
                    print(line, end="", file=err, flush=True)
                    tail = (tail + line)[-_ERROR_CHARACTERS_MAX:]
                status = process.wait()
            finally:
                process.kill()
    if status:
        detail = f":\n{tail.strip()}" if tail and _get_descriptor(err) == PIPE else ""
        raise FailedPrecondition(f"{action} failed with status {status}{detail}")


def _get_descriptor(stream: TextIO) -> int:
    try:
        return stream.fileno()
    except OSError, AttributeError:  # a stream in memory
        return PIPE


def push_image(reference: str, err: TextIO) -> None:
    """Push an image to the registry in its name.

    Raises:
        FailedPrecondition: The push failed; Docker has printed why.
    """
    print(f"pushing {reference}", file=err, flush=True)
    _run_docker_command(("docker", "push", "--quiet", reference), f"pushing {reference}", err)


def _run_docker_command(
    command: tuple[str, ...],
    action: str,
    err: TextIO,
    stdin: str = "",
    environment: Mapping[str, str] | None = None,
) -> None:
    _require_docker()
    target = _get_descriptor(err)
    source = stdin.encode(errors="replace")
    result = run_program(
        command, timeout_s=None, stdin=source, stdout=target, stderr=STDOUT, env=environment
    )
    output = re.sub(r"\r\n?", "\n", result.text)  # progress lines end with CR
    err.write(output)
    if result.status:
        tail = f":\n{output[-_ERROR_CHARACTERS_MAX:].strip()}" if output else ""
        raise FailedPrecondition(f"{action} failed with status {result.status}{tail}")


@contextlib.contextmanager
def _open_engine_session(action: str) -> Iterator[EngineSession]:
    """Yield a blocking session; every failure is a FailedPrecondition that names `action`."""
    _require_docker()
    from dray.machine.engine_client import EngineSession, dial_docker_command

    try:
        with EngineSession(dial_docker_command, ENGINE_TIMEOUT_S).open() as api:
            yield api
    except DrayError as error:
        raise FailedPrecondition(
            f"cannot {action}: {error.message}",
            hint=f"check that `docker ps` works; without a local engine, {REMOTE_BUILD_HINT}",
        ) from error


def list_compose_volumes(project: str) -> frozenset[str]:
    """Return the volumes that `docker compose` has created for a project on this host.

    The result is empty if the local Docker cannot be queried: this host may be only a client.
    """
    # The command is faster than the import of the SDK, which a first deployment may not need.
    command = ("docker", "volume", "ls", "-qf", f"label=com.docker.compose.project={project}")
    try:
        listing = run_program(command, timeout_s=ENGINE_TIMEOUT_S, check=True)
    except OSError:  # this host has no Docker that responds
        return frozenset()
    return frozenset(listing.output.decode(errors="replace").split())


def has_docker_command() -> bool:
    """Return whether this host has the docker command."""
    return shutil.which("docker") is not None


def _require_docker() -> None:
    if not has_docker_command():
        raise FailedPrecondition(
            "building images needs the docker command, which is not on this host's PATH",
            hint="install Docker, or only its CLI (macOS: `brew install docker docker-buildx`) and "
            f"{REMOTE_BUILD_HINT}; or push the image from elsewhere and use --no-build",
        )
