"""Decides which images a sync builds and on which node, and records its builds."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.access.allowances import is_allowed
from dray.cluster.commit_builds import CommitBuild, TreeEntry
from dray.cluster.platforms import get_node_platform
from dray.images import full_name, is_sent, repository_of
from dray.model import Availability, NodeCondition, ServiceSpec, Toleration
from dray.scheduler.features.sync.core.drift import find_drift
from dray.scheduler.features.sync.core.previews.branches import find_pause
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.build_records import SyncImage
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import BuildState, Node, SyncBuild, User

BUILD_ALLOWANCE: Final = "build"
_IMAGES_MAX: Final = 200  # each takes about 200 bytes of the sync's record


def may_build(tenant: User | None) -> bool:
    """Return whether a sync may build; a build is not confined as a tenant's containers are."""
    return tenant is None or is_allowed(BUILD_ALLOWANCE, tenant.allowed)


def decide_pull(
    snapshot: Snapshot, sync: SyncRecord, build: CommitBuild, runners: Iterable[ServiceSpec]
) -> bool | None:
    """Return whether an image is pulled instead of built; None: if its registry has it.

    As with Compose, an image that can be pulled is not built. The choice then lasts, so that a
    registry's outage, or a commit that is ahead of CI, does not change where images come from.
    """
    name, deployed = build.step.image, services_of(snapshot, sync.project)
    if not build.may_pull:
        return False
    for record in (deployed[spec.name] for spec in runners if spec.name in deployed):
        reference = record.spec.pinned_image.reference
        if not is_sent(reference) and repository_of(reference) == repository_of(name):
            return True
    # Docker Hub's official images are nobody's own.
    if "/" not in full_name(name) or any(image.image == name for image in sync.images):
        return False
    return None


def list_deployed_references(snapshot: Snapshot, project: str) -> set[str]:
    """Return the images of a project's services."""
    return {r.spec.pinned_image.reference for r in services_of(snapshot, project).values()}


def list_awaited_images(state: ClusterState, sync: SyncRecord) -> set[str]:
    """Return the references of the sync's images whose services or runs have not converged."""
    built, names = {image.reference for image in sync.images}, _list_synced_services(sync)
    built &= list_deployed_references(state.snapshot, sync.project)  # a run may have an older one
    return {
        reference
        for name, record in services_of(state.snapshot, sync.project, with_runs=True).items()
        if (record.spec.dray.run.job if record.spec.dray.run else name) in names
        if (reference := record.spec.pinned_image.reference) in built
        if not state.service_view(record).is_converged
    }


def has_manual_changes(snapshot: Snapshot, sync: SyncRecord) -> bool:
    """Return whether a release would undo a change; it leaves the services that no file has."""
    orphans = services_of(snapshot, sync.project).keys() - _list_synced_services(sync)
    return len(find_drift(snapshot, sync)) > len(orphans)


def _list_synced_services(sync: SyncRecord) -> set[str]:
    return {service.name for service in sync.deployment.services} if sync.deployment else set()


def rank_builders(
    snapshot: Snapshot,
    sync: SyncRecord,
    nodes: Sequence[Node],
    platforms: Collection[str],
    tolerations: tuple[Toleration, ...],
) -> list[Node]:
    """Return the nodes that may build for one of some platforms, the best first.

    Another platform builds only if the cluster has no node of these, since that needs an emulator.
    """
    native = [node for node in nodes if get_node_platform(node) in platforms]
    with_data = {pin.node_id for pin in snapshot.volume_pins.values() if not pin.is_removed}
    builds = [(other, other.build) for other in snapshot.syncs.values() if other.build]
    warm = {build.node for other, build in builds if other.spec.url == sync.spec.url}
    running = [
        (other, build.node)
        for other, build in builds
        if build.state is BuildState.RUNNING and not find_pause(snapshot, other)
    ]
    busy = {name for _, name in running}
    # A node builds one at a time, and production does not wait for a preview.
    avoided = {name for other, name in running if other.preview and not sync.preview}

    def rank(node: Node) -> tuple[object, ...]:
        name, is_manager = node.record.name, node.record.is_manager
        is_last = sync.build is not None and sync.build.node == name
        has_data = node.record.node_id in with_data
        is_cold = name not in warm
        return name in avoided, has_data, not is_last, is_cold, name in busy, is_manager, name

    usable = (
        node
        for node in native or nodes
        if node.condition is NodeCondition.READY
        and node.record.availability is Availability.ACTIVE
        and all(taint.is_tolerated(tolerations) for taint in node.record.taints)
    )
    return sorted(usable, key=rank)


def merge_entries(builds: Iterable[CommitBuild]) -> list[TreeEntry]:
    """Return the files of some builds, each once, and a directory before its files."""
    entries = {entry.path: entry for build in builds for entry in build.entries}
    return [entries[path] for path in sorted(entries.keys() - {"."})]


def record_build(
    sync: SyncRecord, build: SyncBuild, images: Mapping[str, SyncImage], deployed: Collection[str]
) -> SyncRecord:
    """Store a build and its images, which are by name. Of their predecessors, the deployed stay."""
    kept = (
        old
        for old in sync.images
        if old.image not in images
        or (old.reference in deployed and old.inputs != images[old.image].inputs)
    )
    # The entries of a name that no commit has any more are the first to go.
    ranked = sorted(kept, key=lambda old: old.reference in deployed)
    return replace(sync, build=build, images=(*ranked, *images.values())[-_IMAGES_MAX:])


def cancel_build(sync: SyncRecord) -> SyncRecord:
    """Record that a build which was running has been interrupted."""
    if sync.build is None or sync.build.state is not BuildState.RUNNING:
        return sync
    return replace(sync, build=replace(sync.build, state=BuildState.CANCELLED))


def describe_failed_build(build: SyncBuild | None, commit: str) -> str:
    """Return why a commit's build has failed, or ""; the commit is then not built again."""
    if build is None or not build.problem or build.commit != commit:
        return ""
    return f"commit {commit[:8]}: {build.problem}"
