"""Applies the tenant policy to the image requests that the leader relays to nodes."""

from __future__ import annotations

from dataclasses import replace

from dray.access.allowances import may_use_node_image
from dray.cluster.node_messages import OpenRelay, ProjectImageRequest
from dray.errors import InvalidRequest, PermissionDenied
from dray.image_archive import compute_chain_ids
from dray.images import is_digest, is_reference, is_sent, project_image_name
from dray.names import check_project_name
from dray.scheduler.access.core.policy.enforcement import TenantPolicy
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    ImageFetch,
    ImageIdentity,
    ImageLookup,
    ImageQuery,
    User,
)


def build_load_relay(
    snapshot: Snapshot, tenant: User | None, project: str, image: ImageIdentity
) -> OpenRelay:
    """Return the relay of an upload. No allowance lets a tenant write the nodes' shared names."""
    if tenant is None:
        return OpenRelay(load_image=image)
    _check_names(project, image.reference)
    if not is_sent(image.reference):  # it would pass for the registry's image with an admin
        raise PermissionDenied(
            "a tenant can only upload images whose tag ends in dray- and 12 hexadecimal digits",
            hint="use `dray up --build`, or name it with `dray.images.sent_reference`",
        )
    name, policy = (
        project_image_name(project, image.reference),
        TenantPolicy(snapshot, tenant, project),
    )
    for record in services_of(snapshot, project).values():
        if name in record.local_image_names:
            policy.check_removal(record)
    return OpenRelay(project_images=ProjectImageRequest(project, load=image))


def build_source_lookup(
    tenant: User | None, project: str, image: ImageIdentity, held_layers: int
) -> ImageLookup:
    """Return what an upload copies from another node. A tenant gets only its project's image."""
    assert image.layers is not None
    name = image.reference if tenant is None else project_image_name(project, image.reference)
    chains = compute_chain_ids(image.layers.digests[:held_layers])
    return ImageLookup(name, held_chains=tuple(chains[-1:]))


def build_fetch_relay(
    snapshot: Snapshot, tenant: User | None, project: str, image: ImageFetch
) -> OpenRelay:
    """Return the relay of a pull, which gets the image the same way as the project's tasks."""
    if tenant is None:
        return OpenRelay(fetch_image=image)
    _check_names(project, image.reference)
    deployed = (
        record.spec.pinned_image
        for record in services_of(snapshot, project).values()
        if not record.has_project_image
    )
    if may_use_node_image(tenant, image.reference) or any(
        (other.reference, other.platform) == (image.reference, image.platform) for other in deployed
    ):
        return OpenRelay(fetch_image=image)
    return OpenRelay(project_images=ProjectImageRequest(project, fetch=image))


def split_image_query(
    tenant: User | None, project: str, query: ImageQuery
) -> list[tuple[OpenRelay, list[int]]]:
    """Return the relays that answer a query, each with the positions of its images in the query."""
    if tenant is None:
        return [(OpenRelay(inspect_images=query), list(range(len(query.images))))]
    _check_names(project)
    groups: dict[bool, list[int]] = {}
    for index, image in enumerate(query.images):
        # The engine resolves an id as it does a name, so it could name any image.
        is_shared = may_use_node_image(tenant, image.reference) and (
            not image.image_id or is_digest(image.image_id)
        )
        groups.setdefault(is_shared, []).append(index)
    relays = []
    for is_shared, positions in groups.items():
        part = replace(query, images=tuple(query.images[index] for index in positions))
        confined = OpenRelay(project_images=ProjectImageRequest(project, query=part))
        relays.append((OpenRelay(inspect_images=part) if is_shared else confined, positions))
    return relays


def _check_names(project: str, *references: str) -> None:
    if not project:
        raise PermissionDenied(
            "a tenant's images belong to a project, and the request names none",
            hint="set `project` in the request, or upgrade dray on this computer",
        )
    check_project_name(project)
    if not all(map(is_reference, references)):
        raise InvalidRequest("the image needs a valid reference", context={"field": "image"})
