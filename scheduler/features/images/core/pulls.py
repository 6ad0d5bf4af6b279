"""Chooses the nodes that fetch an image, and finds the tags that a pull moves. Pure."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.constraints import meets_constraints
from dray.images import full_name, is_sent
from dray.model import (
    GLOBAL_KINDS,
    Availability,
    NodeCondition,
    PullPolicy,
    ServiceKey,
    ServiceSpec,
)
from dray.scheduler.commands.core.image_table import (
    ImageTable,
    follows_tag,
    get_digest,
    get_reference,
    get_tag,
)
from dray.scheduler.features.images.core.choice import list_running_ids
from dray.scheduler.features.images.core.findings import Findings, LookupNeededError
from dray.scheduler.features.images.core.node_tags import is_only_on_nodes
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageFetch, Node, PullOptions, PullResult, PullStatus, Task

UNPLACED_NODES_MAX: Final = 3  # for a service without tasks; another node pulls when it gets one


@dataclass(frozen=True, slots=True)
class PendingPull:
    """An image, the services that need it, and the nodes that fetch it."""

    image: ImageFetch
    services: tuple[str, ...]
    nodes: tuple[str, ...]

    @property
    def display_name(self) -> str:
        """The image for users: without its digest."""
        return self.image.reference.partition("@")[0]

    @property
    def digest(self) -> str:
        """The image's digest; empty: each node resolves the tag."""
        return self.image.reference.partition("@")[2]


def needs_pull(before: ServiceSpec | None, after: ServiceSpec) -> bool:
    """Return whether a deployment gives a service a new image that comes from a registry."""
    image = after.pinned_image
    is_new = before is None or get_reference(before) != get_reference(after)
    is_new = is_new or (before is not None and not after.has_pin_of(before))
    return is_new and image.pull_policy is not PullPolicy.NEVER and not is_sent(image.reference)


def plan_pulls(
    services: Iterable[ServiceSpec], nodes: Sequence[Node], tasks: Iterable[Task]
) -> list[PendingPull]:
    """Return a pull for each image, on the nodes of its tasks or on some that could get them."""
    ready = {node.record.name: node for node in nodes if node.condition is NodeCondition.READY}
    used: dict[str, set[str]] = {}
    for task in tasks:
        if task.node_name in ready and not task.is_replaced:
            used.setdefault(task.slot.service, set()).add(task.node_name)
    users: dict[ImageFetch, dict[str, Iterable[str]]] = {}
    for service in services:
        fitting = sorted(name for name, node in ready.items() if _fits(service, node))
        active = [n for n in fitting if ready[n].record.availability is Availability.ACTIVE]
        if service.mode.kind not in GLOBAL_KINDS:
            active = active[:UNPLACED_NODES_MAX]
        image = service.pinned_image
        chosen = used.get(service.name, set()).intersection(fitting) or active
        users.setdefault(ImageFetch(image.reference, image.platform), {})[service.name] = chosen
    return [
        PendingPull(image, tuple(chosen), tuple(sorted(set().union(*chosen.values()))))
        for image, chosen in users.items()
    ]


def _fits(service: ServiceSpec, node: Node) -> bool:
    constraints = service.placement.constraints
    return node.info is None or meets_constraints(constraints, node.record, node.info)


class TagComparison:
    """Compares what the services of a project have with what their tags name now."""

    def __init__(
        self,
        snapshot: Snapshot,
        project: str,
        options: PullOptions,
        tasks: Sequence[Task],
        own_node: str,
    ) -> None:
        """Take the project's tasks with those that have ended, and the command's node, if any."""
        self._own_node = own_node
        self._snapshot, self._options, self._tasks = snapshot, options, tasks
        self._table = ImageTable(snapshot, project)
        self._builds = {full_name(build.image): build for build in options.builds}

    def compare(
        self, services: Iterable[ServiceSpec], findings: Findings, *, sees_nodes: bool
    ) -> list[PullResult]:
        """Return a result for each service, by name.

        Args:
            sees_nodes: The caller may learn which images the nodes have.

        Raises:
            LookupNeededError: `findings` has questions; call it again when they are answered.
        """
        results = []
        for service in sorted(services, key=lambda spec: spec.name):
            with contextlib.suppress(LookupNeededError):  # all ask their questions together
                results.append(self._judge(service, findings, sees_nodes=sees_nodes))
        findings.raise_if_asked()
        return results

    def list_moves(
        self, services: Iterable[ServiceSpec], results: Iterable[PullResult]
    ) -> dict[str, str]:
        """Return the new digest of each tag whose images have all arrived."""
        tagged = {service.name: service for service in services if follows_tag(service)}
        digests, failed = {}, set()
        for result in (result for result in results if result.service in tagged):
            service = tagged[result.service]
            if result.status is PullStatus.FAILED:
                failed.add(get_tag(service))
            elif result.newest_digest and not (
                self._options.only_missing and self._find_next_digest(service)
            ):
                digests[get_tag(service)] = result.newest_digest
        return {tag: digest for tag, digest in digests.items() if tag not in failed}

    def list_retagged(
        self, services: Sequence[ServiceSpec], results: Iterable[PullResult]
    ) -> set[str]:
        """Return the services whose tags also move on the nodes, where a tenant has none."""
        tags, deployed = self.list_moves(services, results), self._table.deployed
        confined = {name for name, record in deployed.items() if record.has_project_image}
        return {
            one.name for one in services if follows_tag(one) and get_tag(one) in tags
        } - confined

    def _find_next_digest(self, service: ServiceSpec) -> str:
        image = self._table.find_next_image(service) if follows_tag(service) else None
        return get_digest(image) if image else ""

    def _judge(self, service: ServiceSpec, findings: Findings, *, sees_nodes: bool) -> PullResult:
        reference, build = get_reference(service), self._builds.get(get_tag(service))
        skipped = PullResult(service.name, reference, PullStatus.SKIPPED)
        if service.task.container.image.pull_policy is PullPolicy.NEVER:
            return replace(skipped, reason="its pull_policy is never")
        if build is not None and (self._options.ignore_buildable or not build.may_pull):
            return replace(skipped, reason="it is built")
        waiting = self._find_next_digest(service)
        if self._options.only_missing and not waiting:
            own = findings.find_images([reference], [self._own_node]).get(self._own_node)
            if own is not None and own.image_id:
                return replace(skipped, reason=f"{self._own_node} has it")
        if newest := (self._options.only_missing and waiting) or findings.resolve(reference):
            return self._compare(service, newest, findings)
        problem = findings.describe_registry_error(reference)
        if build is not None:  # as in Compose, this is no failure
            return replace(skipped, reason=f"it has to be built: {problem}")
        # With containerd's store, only a pin tells a pulled image from a built one.
        tags = findings.find_images([reference]).values() if sees_nodes and not waiting else ()
        if is_only_on_nodes(reference, tags):
            return replace(skipped, reason="it was built or loaded on the nodes")
        failed = self._compare(service, "", findings)
        return replace(failed, status=PullStatus.FAILED, reason=problem)

    def _compare(self, service: ServiceSpec, newest: str, findings: Findings) -> PullResult:
        waiting, record = self._find_next_digest(service), self._table.deployed.get(service.name)
        result = PullResult(service.name, get_reference(service), PullStatus.NEW, waiting, newest)
        if record is None and not waiting:
            return result
        current, reason = waiting, ""
        if record is not None:
            key = ServiceKey(record.project, service.name)
            number = target_revision(record, self._snapshot.rollouts.get(key))
            running = (self._snapshot.service_revision(key, number) or record).spec
            current = running.pinned_image.reference.partition("@")[2]
            if not current:
                ids = list_running_ids(self._tasks, running)
                images = [image for _, image in findings.find_by_ids(result.image, ids)]
                has_newest = all(image and newest in image.digests for image in images)
                current = newest if images and has_newest else ""
            if record.spec.pinned_image.reference.partition("@")[2] == newest:
                reason = "the update to it was rolled back"
        if current == newest:
            return replace(result, status=PullStatus.CURRENT, current_digest=current)
        if waiting == newest:
            reason = reason or "it is pulled, so the next deployment uses it"
        return replace(result, status=PullStatus.MOVED, current_digest=current, reason=reason)
