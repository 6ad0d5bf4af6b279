"""Resolves the tags of services anew and gets their images onto the nodes, for `dray pull`.

No service changes. The cluster stores what each tag means from now on, and the next deployment
uses that. A tag keeps its meaning if its image cannot be pulled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from dray.access.registry_logins import read_registry_credentials
from dray.cluster.tag_pins import ProjectTags, follows_tag, get_tag
from dray.deploy.images.docker_client import has_docker_command, inspect_local_images
from dray.deploy.images.image_pins import ImageLookupCollector, fetch_stored_services
from dray.deploy.images.pin_rules import (
    ImageLookupResults,
    PinLookup,
    decide_pin,
    get_registry_error,
    is_only_on_nodes,
)
from dray.deploy.images.prepull import PendingPull, pull_on_nodes
from dray.deploy.images.pull_results import PullResult, PullStatus
from dray.deploy.images.pull_targets import choose_pull_nodes
from dray.errors import FailedPrecondition
from dray.images import names_registry, registry_of
from dray.model import PullPolicy
from dray.utils.programs import run_program
from dray.views import ImageFetch, RolloutState

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Loaded
    from dray.deploy.options import DeployOutput
    from dray.model import ServiceSpec

_ROLLBACK_STATES: Final = (RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK)


@dataclass(frozen=True, slots=True)
class PullOptions:
    """The flags of `dray pull`.

    Attributes:
        only_missing: A tag that has a meaning keeps it.
        ignore_buildable: Leave out the images that a service builds.
        dry_run: Only ask the registries.
    """

    only_missing: bool = False
    ignore_buildable: bool = False
    dry_run: bool = False


async def pull_images(
    client: Client,
    loaded: Loaded,
    options: PullOptions,
    environment: Mapping[str, str],
    output: DeployOutput,
) -> list[PullResult]:
    """Pull the images of all services in `loaded`, and return a result for each, by name.

    An image that fails does not stop the others.

    Raises:
        DrayError: The cluster refused, or did not respond.
    """
    project = loaded.project
    pins = (await client.list_tag_pins(project.name)).pins
    deployed = await fetch_stored_services(client, project.name)
    registries = {registry_of(_get_reference(service)) for service in project.services}
    credentials = await asyncio.to_thread(
        read_registry_credentials, registries, environment, output.warn
    )
    restored = await _fetch_restored_digests(client, project.name) if deployed else {}
    pull = _Pull(
        client, loaded, options, output, deployed, ProjectTags(pins, deployed), credentials
    )
    results = await pull.resolve_tags()
    if not options.dry_run:
        results = await pull.fetch_images(results)
        await pull.store_tags(results)
    results = [_correct_for_rollback(result, restored.get(result.service)) for result in results]
    return sorted(results, key=lambda result: result.service)


async def _fetch_restored_digests(client: Client, project: str) -> dict[str, str]:
    """Return the images of the services that run an earlier revision after a rollback."""
    digests = {}
    for service in (await client.list_services(project)).services:
        name, rollout = service.record.spec.name, service.rollout
        is_own = rollout is not None and rollout.to_revision == service.record.revision
        if rollout and is_own and rollout.state in _ROLLBACK_STATES:
            for record in (await client.list_revisions(project, name)).revisions:
                if record.revision == rollout.from_revision and record.spec.image_pin:
                    digests[name] = record.spec.image_pin.digest
    return digests


def _correct_for_rollback(result: PullResult, restored: str | None) -> PullResult:
    """Return a result that compares with the image that runs, not with the one that has failed."""
    if not (restored and result.newest_digest) or restored == result.current_digest:
        return result
    if result.status is PullStatus.CURRENT:
        result = replace(result, status=PullStatus.MOVED, reason="the update to it was rolled back")
    return replace(result, current_digest=restored)


class _Pull:
    """The steps of one pull."""

    def __init__(
        self,
        client: Client,
        loaded: Loaded,
        options: PullOptions,
        output: DeployOutput,
        deployed: Mapping[str, ServiceSpec],
        tags: ProjectTags,
        credentials: Mapping[str, bytes],
    ) -> None:
        self._client, self._options, self._output = client, options, output
        self._deployed, self._tags, self._credentials = deployed, tags, credentials
        self._project = loaded.project.name
        self._services = {service.name: service for service in loaded.project.services}
        self._config: Any = loaded.config["services"]
        self._builds = {name: build for build in loaded.builds for name in build.runners}

    async def resolve_tags(self) -> list[PullResult]:
        """Return what each service has, and what its tag names now."""
        results, asked = [], []
        for service in self._services.values():
            if reason := self._find_skip_reason(service):
                results.append(_skip(service, reason))
            elif self._options.only_missing and (pin := self._tags.find_next_pin(service)):
                results.append(self._compare(service, pin.digest, ImageLookupResults()))
            else:
                asked.append(service)
        collector = ImageLookupCollector(self._client, self._project, self._credentials)
        needs = {service.name: PinLookup.LATEST_DIGEST for service in asked}
        evidence = await collector.collect_results(asked, self._deployed, needs) if asked else {}
        return results + [self._judge(service, evidence[service.name]) for service in asked]

    def _find_skip_reason(self, service: ServiceSpec) -> str:
        if service.task.container.image.pull_policy is PullPolicy.NEVER:
            return "its pull_policy is never"
        if (build := self._builds.get(service.name)) is None:
            return ""
        builder = self._config[build.service]
        is_only_built = not builder.get("image") or builder.get("pull_policy") == "build"
        return "it is built" if is_only_built or self._options.ignore_buildable else ""

    def _judge(self, service: ServiceSpec, evidence: ImageLookupResults) -> PullResult:
        reference = _get_reference(service)
        pin = decide_pin(service, None, PinLookup.LATEST_DIGEST, evidence, 0.0).pin
        if pin is not None:
            return self._compare(service, pin.digest, evidence)
        problem = get_registry_error(reference, evidence)
        if service.name in self._builds:  # as in Compose, this is no failure
            return _skip(service, f"it has to be built: {problem}")
        # With containerd's store, only a pin tells a pulled image from a built one.
        if self._tags.find_next_pin(service) is None and is_only_on_nodes(reference, evidence):
            return _skip(service, "it was built or loaded on the nodes")
        current = self._find_current_digest(service, "", evidence)
        return PullResult(service.name, reference, PullStatus.FAILED, current, reason=problem)

    def _compare(
        self, service: ServiceSpec, newest: str, evidence: ImageLookupResults
    ) -> PullResult:
        current = self._find_current_digest(service, newest, evidence)
        status = PullStatus.CURRENT if current == newest else PullStatus.MOVED
        if not current and service.name not in self._deployed:
            status = PullStatus.NEW
        waiting = self._tags.find_next_pin(service)
        is_pulled = status is PullStatus.MOVED and waiting is not None and waiting.digest == newest
        reason = "it is pulled, so the next deployment uses it" if is_pulled else ""
        return PullResult(service.name, _get_reference(service), status, current, newest, reason)

    def _find_current_digest(
        self, service: ServiceSpec, newest: str, evidence: ImageLookupResults
    ) -> str:
        deployed = self._deployed.get(service.name)
        if deployed is None:
            pin = self._tags.find_next_pin(service)
            return pin.digest if pin else ""
        if digest := deployed.pinned_image.reference.partition("@")[2]:
            return digest
        running = evidence.running_images
        return newest if running and all(newest in image.digests for image in running) else ""

    async def fetch_images(self, results: Sequence[PullResult]) -> list[PullResult]:
        """Get the images to the nodes; return the results with the failures."""
        found = [self._services[result.service] for result in results if result.newest_digest]
        if not found:
            return list(results)
        nodes = (await self._client.list_nodes()).nodes
        tasks = (await self._client.list_tasks(self._project)).tasks if self._deployed else ()
        services_by_image: dict[ImageFetch, list[ServiceSpec]] = {}
        for result in results:
            if result.newest_digest:
                service, login = self._services[result.service], registry_of(result.image)
                image = ImageFetch(
                    f"{result.image.partition('@')[0]}@{result.newest_digest}",
                    service.task.container.image.platform,
                    self._credentials.get(login, b""),
                )
                services_by_image.setdefault(image, []).append(service)
        pulls = [
            PendingPull(image, services[0].name, choose_pull_nodes(services, nodes, tasks))
            for image, services in services_by_image.items()
        ]
        failures = await pull_on_nodes(self._client, self._output, self._project, pulls)
        reasons = {
            service.name: reason
            for image, reason in failures.items()
            for service in services_by_image[image]
        }
        reasons |= await asyncio.to_thread(self._pull_built_images, found, reasons)
        return [
            replace(result, status=PullStatus.FAILED, reason=reasons[result.service])
            if result.service in reasons
            else result
            for result in results
        ]

    def _pull_built_images(
        self, services: Sequence[ServiceSpec], failed: Collection[str]
    ) -> dict[str, str]:
        """Pull here what a deployment would take from this computer; return the failures."""
        names_by_image: dict[str, list[str]] = {}
        for service in services:
            if service.name in self._builds and service.name not in failed:
                names_by_image.setdefault(self._builds[service.name].image, []).append(service.name)
        reasons: dict[str, str] = {}
        for image, names in names_by_image.items() if has_docker_command() else ():
            deployed = (self._deployed[name] for name in names if name in self._deployed)
            is_built = not names_registry(image) or not all(map(follows_tag, deployed))
            if is_built or _has_local_image(image):
                print(f"pulling {image} on this computer", file=self._output.err, flush=True)
                platform = self._services[names[0]].task.container.image.platform
                if reason := _pull_locally(image, platform):
                    reasons |= dict.fromkeys(names, reason)
        return reasons

    async def store_tags(self, results: Sequence[PullResult]) -> None:
        """Store the new meaning of each tag whose images have all arrived."""
        tagged = [result for result in results if follows_tag(self._services[result.service])]
        digests, failed = {}, set()
        for result in tagged:
            service = self._services[result.service]
            if result.status is PullStatus.FAILED:
                failed.add(get_tag(service))
            elif result.newest_digest and not (
                self._options.only_missing and self._tags.find_next_pin(service)
            ):
                digests[get_tag(service)] = result.newest_digest
        if pulled := {tag: digest for tag, digest in digests.items() if tag not in failed}:
            await self._client.set_tag_pins(self._project, pulled)


def _pull_locally(reference: str, platform: str) -> str:
    """Pull an image into this computer's Docker; return the reason if that fails."""
    flags = ("--platform", platform) if platform else ()
    result = run_program(("docker", "pull", "--quiet", *flags, reference), timeout_s=None)
    cause = " ".join(result.errors.split())
    return f"`docker pull` failed on this computer: {cause}" if result.status else ""


def _has_local_image(reference: str) -> bool:
    try:
        return bool(inspect_local_images([reference]))
    except FailedPrecondition:  # without an engine there is none
        return False


def _get_reference(service: ServiceSpec) -> str:
    return service.task.container.image.reference


def _skip(service: ServiceSpec, reason: str) -> PullResult:
    return PullResult(service.name, _get_reference(service), PullStatus.SKIPPED, reason=reason)
