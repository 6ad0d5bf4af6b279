"""Decides which digest the image of a service is pinned to. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from dray.cluster.notices import Notice, NoticeKind
from dray.images import abbreviate_digests, imported_reference, is_digest, is_sent, names_registry
from dray.model import ImagePin, PullPolicy, ServiceSpec
from dray.views import ImageInfo


class PinLookup(enum.Enum):
    """The kind of lookup that a service's image needs."""

    NONE = 1
    """It keeps its pin, or gets none."""
    NEW_IMAGE = 2
    """The image is new to the service: what its tag means now."""
    RUNNING_IMAGE = 3
    """The service has the image without a pin: which one it runs."""
    LATEST_DIGEST = 4
    """Whether the tag has moved."""


@dataclass(frozen=True, slots=True)
class ImageLookupResults:
    """The lookup results for one service's image.

    Attributes:
        node_images: What its tag means on each node that responded.
        running_images: The distinct images that its tasks have; one without an id is unknown.
        registry_images: What registries said, by reference.
    """

    node_images: tuple[ImageInfo, ...] = ()
    running_images: tuple[ImageInfo, ...] = ()
    registry_images: Mapping[str, ImageInfo] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PinDecision:
    """The pin of a service (None: it has none), and what its user should know.

    Attributes:
        warning: Why there is none, or why it was not checked.
        is_pull_failed: The newest image was wanted, and its registry did not name it.
    """

    pin: ImagePin | None = None
    warning: Notice | None = None
    is_pull_failed: bool = False


def get_stored_pin(service: ServiceSpec, stored: ServiceSpec | None) -> ImagePin | None:
    """Return the pin that the cluster has for a service's image, if it still applies."""
    if stored is None or not _has_same_tag(service, stored) or not service.takes_pin:
        return None
    return stored.image_pin


def keep_imported_image(service: ServiceSpec, stored: ServiceSpec | None) -> ServiceSpec:
    """Return a service with the image that `dray import compose` has found for its tag."""
    if stored is None:
        return service
    container, image = service.task.container, stored.task.container.image
    if image.reference != imported_reference(container.image.reference, image.reference[-12:]):
        return service
    if container.image.pull_policy not in (PullPolicy.MISSING, PullPolicy.NEVER):
        return service
    return replace(service, task=replace(service.task, container=replace(container, image=image)))


def _has_same_tag(service: ServiceSpec, stored: ServiceSpec | None) -> bool:
    reference = service.task.container.image.reference
    return stored is not None and stored.task.container.image.reference == reference


def get_required_lookup(
    service: ServiceSpec, stored: ServiceSpec | None, pull: str, now_unix_s: float
) -> PinLookup:
    """Return the kind of lookup that a service's image needs.

    Args:
        service: As the file has it.
        stored: As the cluster has it; None: it is new.
        pull: "always" or "missing", instead of its `pull_policy`; empty: that counts.
    """
    image = service.task.container.image
    if not service.takes_pin or is_sent(image.reference):
        return PinLookup.NONE
    is_same, pin = _has_same_tag(service, stored), get_stored_pin(service, stored)
    if "@" in image.reference:
        return PinLookup.NEW_IMAGE if pin is None else PinLookup.NONE
    if pull == "always":
        return PinLookup.LATEST_DIGEST
    if not is_same:
        return PinLookup.NEW_IMAGE
    if pin is None:
        return PinLookup.RUNNING_IMAGE
    is_old = now_unix_s - pin.resolved_unix_s > image.pull_refresh_after_s
    is_due = image.pull_policy is PullPolicy.ALWAYS or (
        image.pull_policy is PullPolicy.REFRESH and is_old
    )
    return PinLookup.LATEST_DIGEST if is_due and not pull else PinLookup.NONE


def list_registry_lookups(
    service: ServiceSpec, need: PinLookup, evidence: ImageLookupResults
) -> list[str]:
    """Return the references whose registry has to be asked."""
    reference = service.task.container.image.reference
    if need is PinLookup.NONE:
        return []
    if "@" in reference:
        return [reference]
    present = _get_images_in_use(evidence) if need is PinLookup.RUNNING_IMAGE else ()
    if (
        not present
        and need is not PinLookup.LATEST_DIGEST
        and _is_present_on_all_nodes(service, evidence)
    ):
        present = evidence.node_images
        if any(image.digests for image in present):
            return [reference, *_list_shared_digest_references(reference, present)]
    return _list_shared_digest_references(reference, present) if present else [reference]


def decide_pin(
    service: ServiceSpec,
    stored: ServiceSpec | None,
    need: PinLookup,
    evidence: ImageLookupResults,
    now_unix_s: float,
) -> PinDecision:
    """Return the pin of a service; see `get_required_lookup` for the arguments."""
    reference = service.task.container.image.reference
    newest = _get_registry_digest(reference, evidence)
    if "@" in reference:  # it is one image anyway
        is_confirmed = newest == reference.partition("@")[2]
        return PinDecision(ImagePin(newest, now_unix_s, is_adopted=True) if is_confirmed else None)
    if need is PinLookup.RUNNING_IMAGE and (in_use := _get_images_in_use(evidence)):
        return _pin_running_image(service, in_use, evidence, now_unix_s)
    is_same, pin = _has_same_tag(service, stored), get_stored_pin(service, stored)
    if need is not PinLookup.LATEST_DIGEST and _is_local_build(service, evidence):
        return _decide_unpinned(
            reference, evidence, "the nodes' image is not known to its registry"
        )
    if not newest:
        problem = get_registry_error(reference, evidence)
        if pin is not None:
            text = f"cannot check for a newer {reference}: {problem}"
            return PinDecision(pin, Notice(NoticeKind.STALE_IMAGE, reference, text), True)
        outcome = _decide_unpinned(reference, evidence, problem)
        if need is PinLookup.LATEST_DIGEST and not is_only_on_nodes(reference, evidence):
            text = f"cannot check for a newer {reference}: {problem}"
            return PinDecision(None, Notice(NoticeKind.STALE_IMAGE, reference, text), True)
        return outcome
    if pin is not None:
        return PinDecision(pin if pin.digest == newest else ImagePin(newest, now_unix_s))
    is_adopted = is_same and is_in_use(newest, evidence)
    return PinDecision(ImagePin(newest, now_unix_s, is_adopted))


def is_in_use(digest: str, evidence: ImageLookupResults) -> bool:
    """Return whether all tasks of a service without a pin have the image of a digest."""
    return all(digest in image.digests for image in _get_images_in_use(evidence))


def is_only_on_nodes(reference: str, evidence: ImageLookupResults) -> bool:
    """Return whether an image was built or loaded on the nodes, so that no registry is expected."""
    is_unremarkable = _decide_unpinned(reference, evidence, "").warning is None
    return is_unremarkable or _is_present_but_never_pulled(evidence)


def _pin_running_image(
    service: ServiceSpec,
    in_use: tuple[ImageInfo, ...],
    evidence: ImageLookupResults,
    now_unix_s: float,
) -> PinDecision:
    """Pin the image that a service has already, or nothing."""
    reference = service.task.container.image.reference
    if not all(image.image_id for image in in_use):
        return _decide_unpinned(
            reference, evidence, f"a node of {service.name} did not report its image"
        )
    shared = _list_shared_digest_references(reference, in_use)
    for candidate in shared:
        if digest := _get_registry_digest(candidate, evidence):
            return PinDecision(ImagePin(digest, now_unix_s, is_adopted=True))
    if shared:
        return _decide_unpinned(reference, evidence, get_registry_error(shared[0], evidence))
    if len({image.image_id for image in in_use}) > 1 and any(image.digests for image in in_use):
        text = (
            f"the nodes of {service.name} have different images for {reference}; "
            "`dray up --pull` gives all tasks the newest one"
        )
        return PinDecision(warning=Notice(NoticeKind.STALE_IMAGE, reference, text))
    return _decide_unpinned(reference, evidence, "the nodes' image is not known to its registry")


def _get_images_in_use(evidence: ImageLookupResults) -> tuple[ImageInfo, ...]:
    """Return the images that tasks have; without tasks, those that the next ones would get."""
    return evidence.running_images or tuple(
        image for image in evidence.node_images if image.image_id
    )


def _is_present_on_all_nodes(service: ServiceSpec, evidence: ImageLookupResults) -> bool:
    """Return whether no node would pull the image."""
    is_missing_only = service.task.container.image.pull_policy is PullPolicy.MISSING
    on_nodes = evidence.node_images
    return is_missing_only and bool(on_nodes) and all(image.image_id for image in on_nodes)


def _is_local_build(service: ServiceSpec, evidence: ImageLookupResults) -> bool:
    """Return whether all nodes have an image that the registry's must not displace.

    With containerd's store a built image has a digest too, which its registry does not know.
    """
    if not _is_present_on_all_nodes(service, evidence):
        return False
    if _is_present_but_never_pulled(evidence):
        return True
    reference = service.task.container.image.reference
    newest = _get_registry_digest(reference, evidence)
    has_own_digest = all(image.digests == (image.image_id,) for image in evidence.node_images)
    shared = _list_shared_digest_references(reference, evidence.node_images)
    return (
        bool(newest and shared) and has_own_digest and not _get_registry_digest(shared[0], evidence)
    )


def _is_present_but_never_pulled(evidence: ImageLookupResults) -> bool:
    """Return whether nodes have the image, and none has pulled it."""
    present = [image for image in evidence.node_images if image.image_id]
    return bool(present) and not any(image.digests for image in present)


def _list_shared_digest_references(reference: str, images: Iterable[ImageInfo]) -> list[str]:
    """Return references to the digests that all images have."""
    shared = set.intersection(*(set(image.digests) for image in images))
    return [f"{reference}@{digest}" for digest in sorted(shared) if is_digest(digest)]


def _get_registry_digest(reference: str, evidence: ImageLookupResults) -> str:
    digests = evidence.registry_images.get(reference, ImageInfo()).digests
    return next(filter(is_digest, digests), "")


def get_registry_error(reference: str, evidence: ImageLookupResults) -> str:
    """Return why the registry named no digest for a reference."""
    problem = evidence.registry_images.get(reference, ImageInfo()).problem
    return abbreviate_digests(problem) or "no node got a response from its registry"


def _decide_unpinned(reference: str, evidence: ImageLookupResults, reason: str) -> PinDecision:
    """Return no pin, with a warning unless all nodes have one image that no registry gave them."""
    ids = {image.image_id for image in evidence.node_images}
    is_pulled = any(set(image.digests) - {image.image_id} for image in evidence.node_images)
    if len(ids) == 1 and "" not in ids and not is_pulled and not names_registry(reference):
        return PinDecision()
    return PinDecision(warning=Notice(NoticeKind.UNKNOWN_DIGEST, reference, cause=reason))
