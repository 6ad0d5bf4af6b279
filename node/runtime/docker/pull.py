"""Pulls images from registries, according to their pull policy.

Identical concurrent pulls are merged (single flight): the image is fetched once and all callers get
its progress. The pull is cancelled when its last caller is.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, TypeAlias

from dray.errors import DeadlineExceeded, DrayError, PeerMisbehaved, Unavailable
from dray.images import DOCKER_HUB, is_digest, reference_for_copied_image, registry_of
from dray.model import ImageOptions, PullPolicy
from dray.node.runtime.core.images import parse_credentials
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson, extract_stream_error, parse_rfc3339_ns
from dray.node.runtime.docker.core.errors import classify_pull_error
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.registry import RegistryClient
from dray.node.runtime.interface import (
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
)
from dray.node.system.signals import cancel_and_discard

CONCURRENT_PULLS_MAX: Final = 4  # at a time; the engine itself fetches three layers at a time
STALL_TIMEOUT_S: Final = 120.0  # after which a registry is considered hanging
RESOLVE_TIMEOUT_S: Final = 15.0

_DESCRIPTOR_BYTES_MAX: Final = 1_048_576
_NS_PER_S: Final = 1_000_000_000
_DOCKER_HUB_ADDRESS: Final = "https://index.docker.io/v1/"  # the engine's name for Docker Hub
_STATUSES_WITHOUT_SIZE: Final = frozenset({"Pulling fs layer", "Waiting"})  # no size yet

ProgressCallback: TypeAlias = Callable[[PullProgress], None]


NodeLoginReader: TypeAlias = Callable[[str], bytes]
"""Returns the node's entry of Docker's `auths` for a registry, or nothing; blocks."""

# Docker Hub reports a private image as missing, and limits the rate of anonymous pulls.
_AUTH_RELATED_REFUSALS: Final = (RefusalKind.IMAGE_DENIED, RefusalKind.IMAGE_NOT_FOUND)
_RATE_LIMIT_PATTERN: Final = re.compile(r"too ?many ?requests|rate limit", re.IGNORECASE)


async def find_image(client: EngineClient, reference: str) -> EngineJson | None:
    """Return the engine's description of an image; None: it is not on the node."""
    try:
        image: EngineJson = await client.call(
            "GET", f"/images/{quote_path_segment(reference)}/json"
        )
    except EngineApiError as error:
        if error.status != 404:
            raise
        return None
    return image


async def resolve_image(
    client: EngineClient,
    registries: RegistryClient | None,
    reference: str,
    credentials: RegistryCredentials | None,
) -> str | Refused:
    """Return the digest that a registry has for a reference; see `Runtime.resolve_image`.

    The engine downloads the manifest, so it is asked last. It has the final word on a failure.
    """
    name, tag = split_name_and_tag(reference)
    target = f"{name}@{tag}" if "@" in reference else f"{name}:{tag}"
    path, headers = (
        f"/distribution/{quote_path_segment(target)}/json",
        build_auth_header(credentials, reference),
    )
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            direct = await registries.resolve(reference, credentials) if registries else None
            if isinstance(direct, str):
                return direct
            request = client.stream("GET", path, headers=headers, answer_timeout_s=STALL_TIMEOUT_S)
            async with request as stream:
                if stream.status >= 400:
                    return classify_pull_error(stream.status, await stream.read_error_message())
                body = await stream.read_exactly(_DESCRIPTOR_BYTES_MAX)
    except DeadlineExceeded, TimeoutError:  # the result says so
        text = f"the registry sent nothing for {RESOLVE_TIMEOUT_S:g} s"
        return Refused(RefusalKind.REGISTRY_UNREACHABLE, text, retryable=True)
    try:
        digest = str(json.loads(body)["Descriptor"]["digest"])
    except (ValueError, KeyError, TypeError) as error:
        raise PeerMisbehaved("the Docker Engine sent no descriptor of the image") from error
    return digest if is_digest(digest) else Refused(RefusalKind.OTHER, "its digest is not sha256")


class LayerProgress:
    """Sums the progress of a pull over its layers."""

    def __init__(self) -> None:
        self._bytes_by_layer: dict[str, tuple[int, int]] = {}
        self._completed_layers: set[str] = set()
        self._unsized_layers: set[str] = set()

    def update(self, message: EngineJson) -> PullProgress | None:
        """Process one progress message; return the totals if it is about a layer."""
        layer, status = message.get("id", ""), str(message.get("status", ""))
        if not layer or status.startswith("Pulling from"):
            return None
        done, total = self._bytes_by_layer.setdefault(layer, (0, 0))
        detail = message.get("progressDetail") or {}
        if status == "Downloading":
            done = max(done, int(detail.get("current", 0)))
            total = max(total, int(detail.get("total", 0)), done)
        elif status in ("Download complete", "Verifying Checksum", "Pull complete"):
            done = total
        if status in ("Pull complete", "Already exists"):
            self._completed_layers.add(layer)
        if status in _STATUSES_WITHOUT_SIZE:
            self._unsized_layers.add(layer)
        else:
            self._unsized_layers.discard(layer)
        self._bytes_by_layer[layer] = (done, total)
        return self._totals()

    def finish(self) -> PullProgress | None:
        """Mark all layers as complete after a successful pull; return the totals if changed.

        With the containerd image store, Docker 26 does not report the end of every layer.
        """
        if self._completed_layers.issuperset(self._bytes_by_layer):
            return None
        self._completed_layers.update(self._bytes_by_layer)
        self._unsized_layers.clear()
        self._bytes_by_layer = {
            layer: (total, total) for layer, (_, total) in self._bytes_by_layer.items()
        }
        return self._totals()

    def _totals(self) -> PullProgress:
        return PullProgress(
            layers_done=len(self._completed_layers),
            layers_total=len(self._bytes_by_layer),
            bytes_done=sum(done for done, _ in self._bytes_by_layer.values()),
            bytes_total=sum(total for _, total in self._bytes_by_layer.values()),
            has_sizes=not self._unsized_layers,
        )


@dataclass(slots=True, eq=False)
class _SharedPull:
    """A pull under way, with its callers."""

    task: asyncio.Task[PullResult | Refused] | None = None
    listeners: list[ProgressCallback] = field(default_factory=list)
    waiter_count: int = 0

    def report(self, progress: PullProgress) -> None:
        for listener in tuple(self.listeners):
            listener(progress)


_PullKey: TypeAlias = tuple[ImageOptions, RegistryCredentials | None, str]


class ImagePuller:
    """Pulls images, each once at a time."""

    def __init__(
        self,
        client: EngineClient,
        *,
        silence_max_s: float,
        own_login: NodeLoginReader | None = None,
        registries: RegistryClient | None = None,
    ) -> None:
        self._registries = registries
        self._read_node_login = own_login
        self._client = client
        self._stall_timeout_s = silence_max_s
        self._pull_semaphore = asyncio.Semaphore(CONCURRENT_PULLS_MAX)
        self._pulls_in_flight: dict[_PullKey, _SharedPull] = {}

    async def pull(
        self,
        image: ImageOptions,
        credentials: RegistryCredentials | None,
        progress: ProgressCallback | None,
        local_name: str = "",
    ) -> PullResult | Refused:
        """Bring an image to the node as its policy says; see `Runtime.pull` and `pull_as`."""
        key = (image, credentials, local_name)
        flight = self._pulls_in_flight.get(key)
        if flight is None:
            flight = self._pulls_in_flight[key] = _SharedPull()
            flight.task = asyncio.create_task(
                self._run_shared_pull(key, flight), name="docker-pull"
            )
        assert flight.task is not None
        flight.waiter_count += 1
        if progress is not None:
            flight.listeners.append(progress)
        try:
            return await asyncio.shield(flight.task)
        except asyncio.CancelledError as err:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # the caller was cancelled, and not the flight
            raise Unavailable("the runtime was closed", retryable=False) from err
        finally:
            flight.waiter_count -= 1
            if progress is not None:
                flight.listeners.remove(progress)
            if flight.waiter_count == 0:
                await self._cancel_shared_pull(key, flight)

    async def resolve(
        self, reference: str, credentials: RegistryCredentials | None, *, with_node_login: bool
    ) -> str | Refused:
        """Return the digest of a reference; see `Runtime.resolve_image`."""
        request = partial(resolve_image, self._client, self._registries, reference)
        node_login = self._read_node_login if with_node_login else None
        return await retry_with_node_login(request, reference, credentials, node_login)

    async def fetch_layers(
        self, image: ImageOptions, credentials: RegistryCredentials | None, *, with_node_login: bool
    ) -> tuple[str, ...] | Refused:
        """Return the layers of an image in its registry; see `Runtime.fetch_registry_layers`."""
        if self._registries is None:
            return Refused(RefusalKind.REGISTRY_UNREACHABLE, "only the engine reaches registries")
        request = partial(self._registries.fetch_layers, image.reference, image.platform)
        node_login = self._read_node_login if with_node_login else None
        return await retry_with_node_login(request, image.reference, credentials, node_login)

    async def close(self) -> None:
        """Cancel all pulls; their callers get `Unavailable`."""
        for key, flight in tuple(self._pulls_in_flight.items()):
            await self._cancel_shared_pull(key, flight)

    async def _cancel_shared_pull(self, key: _PullKey, flight: _SharedPull) -> None:
        if self._pulls_in_flight.get(key) is flight:
            del self._pulls_in_flight[key]
        if flight.task is not None and not flight.task.done():
            await cancel_and_discard(flight.task)

    async def _run_shared_pull(self, key: _PullKey, flight: _SharedPull) -> PullResult | Refused:
        image, credentials, local_name = key
        local = await find_image(self._client, local_name or image.reference)
        is_usable = local is not None and matches_platform(local, image.platform)
        if image.pull_policy is PullPolicy.NEVER and not is_usable:
            return _refuse_missing_image(image, local)
        if local is not None and is_usable and not await self._needs_pull(image, local):
            return PullResult(
                local["Id"], was_downloaded=False, platform=_get_image_platform(local)
            )
        flight.report(PullProgress(0, 0, 0, 0, has_sizes=False))
        async with self._pull_semaphore:
            pull = partial(self._pull_as, local_name) if local_name else self._pull_from_registry
            failure = await retry_with_node_login(
                lambda login: pull(image, login, flight.report),
                image.reference,
                credentials,
                None if local_name else self._read_node_login,  # a tenant may not use the node's
            )
        if failure is not None:
            return failure
        fetched = await find_image(self._client, local_name or image.reference)
        if fetched is None:
            text = f"{image.reference} was removed while it was being pulled"
            return Refused(RefusalKind.IMAGE_NOT_FOUND, text, retryable=True)
        if not local_name:
            await self._refresh_tag_time(image)
            await self._name_pinned_image(image.reference, fetched["Id"])
        is_new = local is None or local["Id"] != fetched["Id"]
        return PullResult(
            fetched["Id"], was_downloaded=is_new, platform=_get_image_platform(fetched)
        )

    async def _pull_as(
        self,
        local_name: str,
        image: ImageOptions,
        credentials: RegistryCredentials | None,
        report: ProgressCallback,
    ) -> Refused | None:
        """Pull by digest, which moves no tag that others use, and tag the result."""
        # Also for a digest: a pull may find its manifest in the cache, and not ask the registry.
        digest = await resolve_image(self._client, self._registries, image.reference, credentials)
        if isinstance(digest, Refused):
            return digest
        pinned = replace(image, reference=f"{split_name_and_tag(image.reference)[0]}@{digest}")
        if failure := await self._pull_from_registry(pinned, credentials, report):
            return failure
        name, tag = split_name_and_tag(local_name)
        path = f"/images/{quote_path_segment(pinned.reference)}/tag"
        await self._client.call("POST", path, query={"repo": name, "tag": tag})
        return None

    async def _needs_pull(self, image: ImageOptions, local: EngineJson) -> bool:
        """Return whether the policy wants an image pulled that is on the node."""
        if image.pull_policy is not PullPolicy.REFRESH:
            return image.pull_policy is PullPolicy.ALWAYS
        tagged_ns = parse_rfc3339_ns((local.get("Metadata") or {}).get("LastTagTime", ""))
        info = await self._client.call("GET", "/info")
        now_ns = parse_rfc3339_ns(info["SystemTime"])
        if tagged_ns is None or now_ns is None:
            return True
        return now_ns - tagged_ns > image.pull_refresh_after_s * _NS_PER_S

    async def _name_pinned_image(self, reference: str, image_id: str) -> None:
        """Give an image of `name:tag@digest` a tag, without which `docker image prune` takes it.

        Its own tag also serves when the registry is down. If that names another image, it stays:
        it belongs to the node's users.
        """
        tagged = reference.partition("@")[0]
        if tagged == reference:
            return
        other = await find_image(self._client, tagged)
        if other is None or other["Id"] != image_id:
            name, tag = split_name_and_tag(
                reference_for_copied_image(reference) if other else tagged
            )
            path = f"/images/{quote_path_segment(reference)}/tag"
            await self._client.call("POST", path, query={"repo": name, "tag": tag})

    async def _refresh_tag_time(self, image: ImageOptions) -> None:
        """Tag the image again: the engine keeps the time of tags, and none of pulls."""
        if image.pull_policy is not PullPolicy.REFRESH or "@" in image.reference:
            return
        name, tag = split_name_and_tag(image.reference)
        path = f"/images/{quote_path_segment(image.reference)}/tag"
        await self._client.call("POST", path, query={"repo": name, "tag": tag})

    async def _pull_from_registry(
        self, image: ImageOptions, credentials: RegistryCredentials | None, report: ProgressCallback
    ) -> Refused | None:
        name, tag = split_name_and_tag(image.reference)
        query = {"fromImage": name, "tag": tag}
        if image.platform:
            query["platform"] = image.platform
        try:
            async with self._client.stream(
                "POST",
                "/images/create",
                query=query,
                headers=build_auth_header(credentials, image.reference),
                answer_timeout_s=self._stall_timeout_s,
            ) as stream:
                if stream.status >= 400:
                    return classify_pull_error(stream.status, await stream.read_error_message())
                return await self._read_pull_progress(stream, report)
        except DeadlineExceeded, TimeoutError:
            await self._client.fetch_version()  # raises if it is the engine that does not answer
            text = f"{image.reference}: the registry sent nothing for {self._stall_timeout_s:g} s"
            return Refused(RefusalKind.REGISTRY_UNREACHABLE, text, retryable=True)

    async def _read_pull_progress(
        self, stream: EngineStream, report: ProgressCallback
    ) -> Refused | None:
        layers = LayerProgress()
        while True:
            async with asyncio.timeout(self._stall_timeout_s):
                line = await stream.read_line()
            if not line:
                if (progress := layers.finish()) is not None:
                    report(progress)
                return None
            try:
                message = json.loads(line)
            except ValueError as err:
                raise PeerMisbehaved("the Docker Engine sent progress that is not JSON") from err
            if not isinstance(message, dict):
                raise PeerMisbehaved("the Docker Engine sent malformed progress")
            if problem := extract_stream_error(message):
                return classify_pull_error(0, problem)
            if (progress := layers.update(message)) is not None:
                report(progress)


def split_name_and_tag(reference: str) -> tuple[str, str]:
    """Split a reference into the name and its tag or digest; without one the tag is "latest"."""
    name, at, digest = reference.rpartition("@")
    if at:
        return name, digest
    name, colon, tag = reference.rpartition(":")
    return (name, tag) if colon and "/" not in tag else (reference, "latest")


def matches_platform(local: EngineJson, platform: str) -> bool:
    """Return whether a local image has the requested platform; empty: any."""
    if not platform:
        return True
    image_platform = (local.get("Os", ""), local.get("Architecture", ""), local.get("Variant", ""))
    wanted = platform.split("/")
    return all(want == have for want, have in zip(wanted, image_platform, strict=False) if have)


def _get_image_platform(local: EngineJson) -> str:
    """Return the platform of an image; empty if it names none."""
    system, architecture = local.get("Os", ""), local.get("Architecture", "")
    return f"{system}/{architecture}" if system and architecture else ""


def _refuse_missing_image(image: ImageOptions, local: EngineJson | None) -> Refused:
    if local is None:
        text = f"{image.reference} is not on this node, and its pull policy is never"
        return Refused(RefusalKind.IMAGE_NOT_FOUND, text)
    have = f"{local.get('Os')}/{local.get('Architecture')}"
    text = (
        f"{image.reference} is here for {have}, not {image.platform}, and its pull policy is never"
    )
    return Refused(RefusalKind.WRONG_PLATFORM, text)


def build_auth_header(credentials: RegistryCredentials | None, reference: str) -> dict[str, str]:
    """Return the header with which the engine logs in to the registry of an image."""
    if credentials is None:
        return {}
    registry = registry_of(reference)
    fields = {
        "username": credentials.username,
        "password": credentials.password,
        "identitytoken": credentials.identity_token,
        "registrytoken": credentials.registry_token,
        # Docker 24 with containerd's store uses a login without address for Docker Hub.
        "serveraddress": _DOCKER_HUB_ADDRESS if registry == DOCKER_HUB else registry,
    }
    return {"X-Registry-Auth": base64.urlsafe_b64encode(json.dumps(fields).encode()).decode()}


def read_node_login(registry: str) -> bytes:
    """Return the login of the daemon's user, from `config.json` or a credential helper; blocks.

    Raises:
        FailedPrecondition: The file is malformed, or the helper fails.
    """
    from dray.access.registry_logins import read_registry_credentials

    # systemd sets no HOME for a system service.
    environment = {"HOME": os.path.expanduser("~"), **os.environ}  # noqa: TID251 - Docker's
    return read_registry_credentials((registry,), environment).get(registry, b"")


async def retry_with_node_login[T](
    request: Callable[[RegistryCredentials | None], Awaitable[T | Refused]],
    reference: str,
    credentials: RegistryCredentials | None,
    own_login: NodeLoginReader | None,
) -> T | Refused:
    """Make a request with a project's login; if it is refused, with the node's, and with none.

    Registries refuse a revoked login even for a public image. A retry that is denied too says
    nothing new, so the first refusal is returned then.
    """
    result = await request(credentials)
    if not isinstance(result, Refused) or not _may_depend_on_login(result):
        return result
    registry = registry_of(reference)
    try:
        entry = await asyncio.to_thread(own_login, registry) if own_login else b""
    except DrayError as error:
        entry = b""
        result = replace(result, message=f"{result.message}; the node's login: {error.message}")
    node_login = parse_credentials(entry, registry) if entry else None
    if isinstance(node_login, RegistryCredentials) and node_login != credentials:
        retried = await request(node_login)
        if not isinstance(retried, Refused) or not _may_depend_on_login(retried):
            return retried
        result = result if retried.kind is RefusalKind.IMAGE_DENIED else retried
    if credentials is None:
        return result
    anonymous = await request(None)
    is_refused = isinstance(anonymous, Refused) and _may_depend_on_login(anonymous)
    return result if is_refused else anonymous


def _may_depend_on_login(refused: Refused) -> bool:
    is_limited = _RATE_LIMIT_PATTERN.search(refused.message) is not None
    return refused.kind in _AUTH_RELATED_REFUSALS or is_limited
