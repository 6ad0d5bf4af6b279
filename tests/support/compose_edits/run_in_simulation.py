"""Asks the simulation whether a project after each edit is what its file says, or what it was."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator

from dray.compose import LoadRequest, Rejected, load
from dray.errors import DrayError
from dray.model import (
    ContentKind,
    EndpointMode,
    MountKind,
    NetworkMode,
    PortProtocol,
    ProjectSpec,
    PublishMode,
    ServiceKey,
    ServiceModeKind,
    ServiceSpec,
    SessionAffinity,
)
from tests.support.compose_cases.files import FOLDER, MemoryFiles
from tests.support.compose_edits.in_memory_cluster import Cluster, Container
from tests.support.compose_edits.outcome import Outcome
from tests.support.compose_edits.random_edits import (
    ADDED_LABELS,
    VARIABLES,
    a_file,
    edited,
    text_of,
)

__all__ = ["run_edits"]


def run_edits(seed: int, count: int) -> Outcome:
    """Edit one project again and again; look at the cluster after each time.

    Args:
        seed: What is drawn.
        count: How many edits.
    """
    rng = random.Random(seed)
    outcome, cluster = Outcome(), Cluster()
    taken = file = a_file(rng)
    told = "the first file"
    for number in range(count):
        project = _loaded(file)
        if isinstance(project, str):
            outcome.counts[f"refused by the loader: {project}"] += 1
        else:
            what, wrong = _try(cluster, project)
            outcome.counts[what] += 1
            if wrong:
                outcome.wrong.append(f"seed {seed}, edit {number} ({told}): {what}; {wrong}")
                return outcome
        if isinstance(project, ProjectSpec) and not what.startswith("refused"):
            taken = file
        file, told = edited(rng, taken)
    return outcome


def _loaded(file: dict[str, object]) -> ProjectSpec | str:
    """Return the project of a file, or why the loader does not take it."""
    request = LoadRequest((f"{FOLDER}/compose.yaml",), environment=VARIABLES)
    loaded = load(request, MemoryFiles({"compose.yaml": text_of(file)}))
    if isinstance(loaded, Rejected):
        return loaded.problems[0].message
    return loaded.refusals[0].message if loaded.refusals else loaded.project


def _try(cluster: Cluster, project: ProjectSpec) -> tuple[str, str]:
    """Apply a project; return what happened, and what is wrong about it; empty: nothing."""
    before = cluster.snapshot()
    try:
        is_new = cluster.apply(project)
    except DrayError as error:
        after = cluster.snapshot()
        is_same = (before.services, before.projects) == (after.services, after.projects)
        return f"refused: {error.message}", "" if is_same else "something has changed"
    amiss = cluster.settle(project.name)
    if amiss:
        return f"waits: {amiss}", amiss
    return "converged" if is_new else "nothing to do", "; ".join(_differences(cluster, project))


def _differences(cluster: Cluster, project: ProjectSpec) -> Iterator[str]:
    """Yield what is not as the file says, although users were told that it is."""
    contents = {(ContentKind.CONFIG, each.key): each.content for each in project.configs}
    contents |= {(ContentKind.SECRET, each.key): each.content for each in project.secrets}
    for service in project.services:
        for text in _of_service(cluster, project, service, contents):
            yield f"{service.name}: {text}"


def _of_service(
    cluster: Cluster,
    project: ProjectSpec,
    service: ServiceSpec,
    contents: dict[tuple[ContentKind, str], bytes],
) -> Iterator[str]:
    key = ServiceKey(project.name, service.name)
    containers = cluster.containers(key)
    yield from _check_placement(cluster, service, containers)
    for each in containers:
        yield from _check_container_spec(each, service)
        yield from _check_mounts(each, project, service, contents)
        yield from _check_network(each, project, service)
    if containers:
        yield from _published(cluster, key, service)


def _check_placement(
    cluster: Cluster, service: ServiceSpec, containers: list[Container]
) -> Iterator[str]:
    zones = [each.value for each in service.placement.constraints]
    if service.mode.kind is ServiceModeKind.GLOBAL:
        wanted = 2 if zones else 3
    else:
        wanted = service.mode.replicas
    if len(containers) != wanted:
        yield f"{len(containers)} containers, {wanted} are asked for"
    nodes = Counter(each.node_id for each in containers)
    if (most := service.placement.replicas_per_node_max) and max(nodes.values(), default=0) > most:
        yield f"more than {most} on one node"
    if zones and any(each in nodes for each in cluster.nodes_without(zones[0])):
        yield f"some are not in zone {zones[0]}"


def _check_container_spec(container: Container, service: ServiceSpec) -> Iterator[str]:
    told, spec = container.spec, service.task.container
    for name in type(spec).__dataclass_fields__:
        if name not in ("labels", "security") and getattr(told, name) != getattr(spec, name):
            yield f"{name} is {getattr(told, name)!r}"
    own = tuple(pair for pair in told.labels if not pair[0].startswith(ADDED_LABELS))
    if own != spec.labels:
        yield f"labels are {own}"


def _check_mounts(
    container: Container,
    project: ProjectSpec,
    service: ServiceSpec,
    contents: dict[tuple[ContentKind, str], bytes],
) -> Iterator[str]:
    spec = service.task.container
    volumes = {volume.key: volume for volume in project.volumes}
    for mount in spec.mounts:
        if mount.kind is not MountKind.VOLUME or not mount.source:
            continue
        made, asked = container.volumes[mount.target], volumes[mount.source]
        labels = {k: v for k, v in made.labels if not k.startswith(ADDED_LABELS)}
        if (made.driver_opts, labels) != (asked.driver_opts, dict(asked.labels)):
            yield f"{mount.target} is of a volume made with {made}"
        if not made.name.startswith(asked.name):
            yield f"{mount.target} is of volume {made.name}"
    files = {m.target: contents[ContentKind.CONFIG, m.source] for m in spec.configs}
    files |= {m.target: contents[ContentKind.SECRET, m.source] for m in spec.secrets}
    if container.files != files:
        yield f"its files are {container.files}"


def _check_network(
    container: Container, project: ProjectSpec, service: ServiceSpec
) -> Iterator[str]:
    networks = {network.key: network for network in project.networks}
    if container.network is not None:
        on = [networks[attachment.network] for attachment in service.task.networks]
        if set(container.network.networks) != {network.name for network in on}:
            yield f"it is on {container.network.networks}"
        if container.network.allows_egress != (not on or any(not one.internal for one in on)):
            yield f"may leave the cluster: {container.network.allows_egress}"
    held = {(p.target, p.published) for p in container.ports if p.mode is PublishMode.HOST}
    if held != {(p.target, p.published) for p in service.ports if p.mode is PublishMode.HOST}:
        yield f"it holds the ports {held}"


def _published(cluster: Cluster, key: ServiceKey, service: ServiceSpec) -> Iterator[str]:
    """Yield what peers are told wrongly."""
    is_balanced = service.endpoint_mode is EndpointMode.VIP
    is_balanced &= service.task.network_mode is NetworkMode.CLUSTER
    ports = {
        (port.target, port.published or None, PortProtocol.TCP)
        for port in service.ports
        if port.mode is PublishMode.INGRESS
    }
    for facts in cluster.facts(key):
        if bool(facts.vip) != is_balanced:
            yield f"its name answers {facts.vip or 'the addresses of its containers'}"
        if facts.affinity is not (service.dray.session_affinity is SessionAffinity.CLIENT_IP):
            yield f"affinity is {facts.affinity}"
        told = {(port.target, port.published, port.protocol) for port in facts.published}
        open_ports = {(target, None, protocol) for target, _, protocol in told}
        if not ports <= told | open_ports or len(told) != len(ports):
            yield f"published are {told}"
