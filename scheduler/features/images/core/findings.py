"""Holds what nodes and registries have reported of images, and what is still to be asked. Pure.

The rules that choose images ask their questions here. One without a response yet raises
`LookupNeededError`; the adapter then makes the lookups, and runs the rules again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from dray.images import abbreviate_digests, is_digest
from dray.views import ImageInfo, ImageLookup

QUERIED_NODES_MAX: Final = 16  # whose tags count in a deployment


class LookupNeededError(Exception):
    """Leaves a rule, which cannot wait for a node."""


class Findings:
    """The responses to the lookups of one command.

    Attributes:
        platforms: The ready nodes by name, those with the project's tasks first.
        has_all_nodes: No node of the cluster is missing from `platforms`.
        on_nodes: What each node has reported; None: it did not respond.
        in_registries: What the registries have reported, by reference.
        node_questions: The lookups that the rules wait for, by node.
        registry_questions: Likewise, the references.
        in_backups: The references that a backup target may have, by service.
        backup_questions: The services for which the rules wait to learn those.
    """

    def __init__(self, platforms: Mapping[str, str], *, has_all_nodes: bool) -> None:
        """Start without responses."""
        self.platforms = platforms
        self.has_all_nodes = has_all_nodes
        self.on_nodes: dict[tuple[str, ImageLookup], ImageInfo | None] = {}
        self.in_registries: dict[str, ImageInfo] = {}
        self.node_questions: dict[str, set[ImageLookup]] = {}
        self.registry_questions: set[str] = set()
        self.in_backups: dict[str, Collection[str]] = {}
        self.backup_questions: set[str] = set()

    def find_images(
        self, names: Sequence[str], nodes: Iterable[str] | None = None
    ) -> dict[str, ImageInfo]:
        """Return the first of some images on each node that responds; it has no id if all lack.

        Args:
            nodes: Those to ask; None: the first `QUERIED_NODES_MAX`.
        """
        asked = list(islice(self.platforms, QUERIED_NODES_MAX) if nodes is None else nodes)
        lookups = [_build_lookup(name) for name in names]
        self._require((node, lookup) for node in asked for lookup in lookups)
        found = {}
        for node in asked:
            responses = [self.on_nodes.get((node, lookup)) for lookup in lookups]
            present = next((image for image in responses if image and image.image_id), None)
            if present or None not in responses:
                found[node] = present or ImageInfo()
        return found

    def find_holders(self, names: Sequence[str]) -> tuple[dict[str, ImageInfo], bool]:
        """Return nodes that have one of some images, and whether all are known to lack them."""
        found = self.find_images(names)
        if not any(image.image_id for image in found.values()):
            found = self.find_images(names, self.platforms)
        holders = {node: image for node, image in found.items() if image.image_id}
        return holders, not holders and self.has_all_nodes and len(found) == len(self.platforms)

    def may_be_saved(self, service: str, reference: str) -> bool:
        """Return whether a backup target may have a deployed service's image that no node has."""
        if service not in self.in_backups:
            self.backup_questions.add(service)
            raise LookupNeededError
        return reference in self.in_backups[service]

    def find_by_ids(
        self, reference: str, ids: Collection[tuple[str, str]]
    ) -> list[tuple[str, ImageInfo | None]]:
        """Return the images with some ids, each on its node; None: that node did not respond."""
        questions = [(node, _build_lookup(reference, image_id)) for node, image_id in sorted(ids)]
        self._require(question for question in questions if question[1].image_id)
        found = [(node, lookup, self.on_nodes.get((node, lookup))) for node, lookup in questions]
        # containerd's store may lose an image whose tag has moved, although a container runs it.
        return [
            (node, image and (image if image.image_id else ImageInfo(image_id=lookup.image_id)))
            if lookup.image_id
            else (node, None)
            for node, lookup, image in found
        ]

    def resolve(self, reference: str) -> str:
        """Return the digest that a registry has for a reference; empty: it has named none."""
        if reference not in self.in_registries:
            self.registry_questions.add(reference)
            raise LookupNeededError
        return next(filter(is_digest, self.in_registries[reference].digests), "")

    def confirm_digest(self, reference: str, digests: Iterable[str]) -> str:
        """Return the first of an image's digests that its registry has; empty: none."""
        names = (f"{reference}@{digest}" for digest in sorted(digests) if is_digest(digest))
        return next(filter(None, map(self.resolve, names)), "")

    def describe_registry_error(self, reference: str) -> str:
        """Return why a registry has named no digest for a reference."""
        problem = self.in_registries.get(reference, ImageInfo()).problem
        return abbreviate_digests(problem) or "no node got a response from its registry"

    def raise_if_asked(self) -> None:
        """Raise `LookupNeededError` if a question has no response yet."""
        if self.node_questions or self.registry_questions or self.backup_questions:
            raise LookupNeededError

    def _require(self, questions: Iterable[tuple[str, ImageLookup]]) -> None:
        unanswered = [q for q in questions if q[0] in self.platforms and q not in self.on_nodes]
        for node, lookup in unanswered:
            self.node_questions.setdefault(node, set()).add(lookup)
        if unanswered:
            raise LookupNeededError


def _build_lookup(reference: str, image_id: str = "") -> ImageLookup:
    return ImageLookup(reference, image_id, with_layers=True, with_identity=True)
