"""Chooses the platform that an image is built for, and keeps its tasks on nodes that have it. Pure.

The scheduler enforces the result, which is stored as `Placement.platforms`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.constraints import meets_constraints
from dray.cluster.node_attributes import architecture_of
from dray.errors import FailedPrecondition
from dray.model import Availability, MountKind, ProjectSpec, ServiceSpec
from dray.views import Node, SlotState, Task

_WIDER_PLATFORMS: Final = {"linux/386": "linux/amd64", "linux/arm": "linux/arm64"}
_LIVE_STATES: Final = (SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.UNKNOWN)


@dataclass(frozen=True, slots=True)
class ServiceTargets:
    """The platforms of a service's nodes, as "os/architecture". Empty: unknown.

    Attributes:
        possible: Those that it can run on.
        preferred: Those that it is deployed on; else those that most of its nodes have.
        running: Those on which its tasks run and may stay.
        deployed_image: The reference that the cluster has.
        deployed_platforms: Those that the cluster restricts it to.
    """

    possible: frozenset[str] = frozenset()
    preferred: frozenset[str] = frozenset()
    running: frozenset[str] = frozenset()
    deployed_image: str = ""
    deployed_platforms: tuple[str, ...] = ()

    def is_unrestricted(self, reference: str) -> bool:
        """Return whether this image is deployed for any platform, as earlier releases did."""
        return reference == self.deployed_image and not self.deployed_platforms


def normalize_platform(platform: str) -> str:
    """Return "os/architecture" as nodes report it; they report no variant."""
    system, architecture, *_ = (platform if "/" in platform else f"linux/{platform}").split("/")
    return f"{system.lower()}/{architecture_of(architecture)}"


def list_node_platforms(image_platforms: Iterable[str]) -> frozenset[str]:
    """Return the platforms of the nodes that run an image without emulation."""
    platforms = frozenset(map(normalize_platform, image_platforms))
    return platforms | {_WIDER_PLATFORMS.get(platform, platform) for platform in platforms}


def get_node_platform(node: Node) -> str:
    """Return a node's platform; empty until its engine has reported it."""
    info = node.info
    return (
        f"{info.platform.os}/{info.platform.architecture}" if info and info.engine_version else ""
    )


def find_targets(
    project: ProjectSpec, deployed: ProjectSpec | None, nodes: Sequence[Node], tasks: Iterable[Task]
) -> dict[str, ServiceTargets]:
    """Return the targets of each service."""
    stored = {spec.name: spec for spec in deployed.services} if deployed else {}
    by_service: dict[str, list[Task]] = {}
    for task in tasks:
        by_service.setdefault(task.slot.service, []).append(task)
    return {
        spec.name: _find_targets(spec, stored.get(spec.name), nodes, by_service.get(spec.name, ()))
        for spec in project.services
    }


def _find_targets(
    spec: ServiceSpec, stored: ServiceSpec | None, nodes: Sequence[Node], tasks: Sequence[Task]
) -> ServiceTargets:
    used = {task.node_name for task in tasks}
    live = {
        task.node_name for task in tasks if task.state in _LIVE_STATES and not task.is_crash_looping
    }
    known = [node for node in nodes if get_node_platform(node)]
    allowed = [
        node
        for node in known
        if node.info and meets_constraints(spec.placement.constraints, node.record, node.info)
    ] or known  # a node may get the label later
    usable = [node for node in allowed if node.record.name in used or _takes_tasks(node, spec)]
    counts = Counter(map(get_node_platform, usable or allowed))
    deployed = stored.placement.platforms if stored else ()
    # A node that is drained or silent for a while must not cause a build for another platform.
    possible = frozenset(counts) | frozenset(deployed).intersection(
        deployed if len(known) < len(nodes) else map(get_node_platform, allowed)
    )
    running = frozenset(get_node_platform(node) for node in allowed if node.record.name in live)
    placed = frozenset(get_node_platform(node) for node in allowed if node.record.name in used)
    current = running or placed or possible.intersection(deployed)
    commonest = frozenset(name for name in counts if counts[name] == max(counts.values()))
    container = spec.task.container
    has_data = any(mount.kind is MountKind.VOLUME and mount.source for mount in container.mounts)
    return ServiceTargets(
        placed if placed and has_data and not container.image.platform else possible,
        current or commonest,
        running,
        stored.task.container.image.reference if stored else "",
        deployed,
    )


def _takes_tasks(node: Node, spec: ServiceSpec) -> bool:
    return node.record.availability is Availability.ACTIVE and all(
        taint.is_tolerated(spec.dray.tolerations) for taint in node.record.taints
    )


def choose_platforms(users: Collection[ServiceTargets]) -> frozenset[str]:
    """Return the equally good platforms for an image that some services share; empty: unknown."""
    scores = {
        platform: (
            sum(platform in user.possible for user in users),
            sum(platform in user.running for user in users),
            sum(platform in user.preferred for user in users),
        )
        for platform in {platform for user in users for platform in user.possible}
    }
    return frozenset(name for name, score in scores.items() if score == max(scores.values()))


def restrict_to_platforms(
    spec: ServiceSpec, platforms: Collection[str], targets: ServiceTargets
) -> tuple[ServiceSpec, str]:
    """Return a service that runs only where an image of these platforms can, and any warning.

    Raises:
        FailedPrecondition: No node of the service can run its image.
    """
    allowed, warning = _restrict(spec, platforms, targets)
    return replace(spec, placement=replace(spec.placement, platforms=allowed)), warning


def _restrict(
    spec: ServiceSpec, platforms: Collection[str], targets: ServiceTargets
) -> tuple[tuple[str, ...], str]:
    image, fitting = spec.task.container.image, list_node_platforms(platforms)
    fact = f"the image of {spec.name} is for {', '.join(sorted(platforms))}"
    if image.platform:
        fitting &= {normalize_platform(image.platform)}
    elif targets.is_unrestricted(image.reference):
        if targets.running - fitting:
            return (), f"{fact}, and runs emulated; `dray up --build` builds it for its nodes"
        if targets.possible <= fitting:  # an upgrade alone makes no new revision
            return (), ""
    others = ", ".join(sorted(targets.possible - fitting))
    if not fitting or (others and fitting.isdisjoint(targets.possible)):
        needed = f"the nodes that can run it are {others}"
        raise FailedPrecondition(
            f"{fact}, but {needed if fitting else f'its `platform` is {image.platform}'}; "
            "nothing was changed",
            hint="run `dray up --build`; `platform`, `build.platforms`, DOCKER_DEFAULT_PLATFORM "
            "and the base image must allow the nodes' platform",
        )
    if image.platform:  # the scheduler places by that
        return (), ""
    advice = "list all platforms in `build.platforms`, or choose one with `platform`"
    warning = f"{fact}, so it does not run on the nodes with {others}; {advice}"
    return tuple(sorted(fitting)), warning if others else ""
