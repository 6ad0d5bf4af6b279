"""Decides what an image tag means in a project, and what changes that. Pure.

A deployed service keeps the pin of its revision. A project's `TagPin`s hold the rest: the pin that
a service is to get next, after a pull or its removal, and the pin for services that are new to a
tag. So services may differ in their pins, as they do after a revert, until the tag is pulled.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.images import full_name, is_imported, is_sent
from dray.model import ImagePin, ServiceSpec

if TYPE_CHECKING:
    from dray.views import TagPin


EARLIER_DIGESTS_MAX: Final = 8
_ANY_SERVICE: Final = ""


def get_tag(service: ServiceSpec) -> str:
    """Return the normalized tag of a service's image, without a digest or an import's suffix."""
    name = service.task.container.image.reference.partition("@")[0]
    return full_name(name.rpartition("-compose-dray-")[0] if is_imported(name) else name)


def follows_tag(service: ServiceSpec) -> bool:
    """Return whether a service runs what its tag means in the project."""
    reference = service.task.container.image.reference
    return service.takes_pin and "@" not in reference and not is_sent(reference)


class ProjectTags:
    """The meanings of a project's tags. The methods that change them change this object only."""

    def __init__(self, pins: Iterable[TagPin], deployed: Mapping[str, ServiceSpec]) -> None:
        """Take the stored pins, and the deployed services by name."""
        self._pins = {(pin.tag, pin.service): pin for pin in pins}
        self._deployed = deployed
        self._followers: dict[str, list[ServiceSpec]] = {}
        for service in deployed.values():
            was_imported = is_imported(service.task.container.image.reference)
            if (follows_tag(service) or was_imported) and service.dray.run is None:
                self._followers.setdefault(get_tag(service), []).append(service)

    @property
    def pins(self) -> tuple[TagPin, ...]:
        """What is to be stored, the last changed one last."""
        return tuple(self._pins.values())

    def find_next_pin(self, service: ServiceSpec) -> ImagePin | None:
        """Return the pin that a deployment gives a service; None: the tag has no meaning yet."""
        if not follows_tag(service):
            return None
        tag, deployed = get_tag(service), self._deployed.get(service.name)
        if waiting := self._pins.get((tag, service.name)):
            return waiting.pin
        is_same_tag = deployed is not None and get_tag(deployed) == tag
        if deployed and is_same_tag and "@" not in deployed.task.container.image.reference:
            return deployed.image_pin
        return self.find_tag_pin(tag)

    def find_tag_pin(self, tag: str) -> ImagePin | None:
        """Return the pin for a service that is new to a tag."""
        if stored := self._pins.get((tag, _ANY_SERVICE)):
            return stored.pin
        # Earlier releases stored pins only in services.
        pins = [spec.image_pin for spec in self._followers.get(tag, ()) if spec.image_pin]
        newest = max(pins, key=lambda pin: pin.resolved_unix_s, default=None)
        return newest and replace(newest, is_adopted=False)

    def list_known_digests(self, tag: str) -> tuple[str, ...]:
        """Return what a tag has meant so far; nothing if only an earlier release has pinned it."""
        stored = self._pins.get((tag, _ANY_SERVICE))
        return (*stored.earlier_digests, stored.pin.digest) if stored else ()

    def find_moved_tags(self, services: Iterable[ServiceSpec]) -> dict[str, str]:
        """Return the new digests of the tags whose services have other pins than expected."""
        return {
            get_tag(service): service.image_pin.digest
            for service in services
            if (expected := self.find_next_pin(service))
            and service.image_pin
            and service.image_pin.digest != expected.digest
        }

    def list_outdated_services(self) -> list[str]:
        """Return the deployed services for which another pin waits."""
        return sorted(
            service.name
            for tag, services in self._followers.items()
            for service in services
            if (tag, service.name) in self._pins
        )

    def move(self, tag: str, pin: ImagePin) -> None:
        """Give a tag a meaning for all services; the deployed ones get it when they next are."""
        self._drop_waiting_pins(tag)
        self._set_tag_pin(tag, pin)
        for service in self._followers.get(tag, ()):
            if service.image_pin is None or service.image_pin.digest != pin.digest:
                self._put(tag, service.name, pin)

    def restore(self, pins: Iterable[TagPin]) -> bool:
        """Give tags the meanings that they had in a release; return whether that changes one."""
        moved = [
            old
            for old in pins
            if not old.service
            and ((pin := self.find_tag_pin(old.tag)) is None or pin.digest != old.pin.digest)
        ]
        for old in moved:
            self._set_tag_pin(old.tag, old.pin)
        return bool(moved)

    def forget(self, tag: str) -> None:
        """Let the next service that is new to a tag resolve it."""
        self._drop_waiting_pins(tag)
        self._pins.pop((tag, _ANY_SERVICE), None)

    def record_revisions(self, services: Sequence[ServiceSpec], reverted: Container[str]) -> None:
        """Take note of new revisions. A pin that is not the expected one moves its tag.

        A revert concerns its service alone, and a pull that the service has not used still waits.
        """
        expected = [self.find_next_pin(service) for service in services]
        for service, pin in zip(services, expected, strict=True):
            self._record_revision(service, pin, is_revert=service.name in reverted)
        for service in services:
            key, pin = (get_tag(service), service.name), service.image_pin
            if pin is not None and key in self._pins and self._pins[key].pin.digest == pin.digest:
                del self._pins[key]

    def _record_revision(
        self, service: ServiceSpec, expected: ImagePin | None, *, is_revert: bool
    ) -> None:
        old, tag, pin = self._deployed.get(service.name), get_tag(service), service.image_pin
        is_same_tag = old is not None and get_tag(old) == tag
        if old is not None and not is_same_tag:
            self._keep_tag_of(old)
            self._pins.pop((get_tag(old), service.name), None)
        if pin is None or is_revert or (old is not None and is_same_tag and old.image_pin == pin):
            return
        if service.dray.run is not None:  # it may be a copy of a job for which a pull waits
            self._keep_tag_of(service)
        elif not follows_tag(service):  # a build, which was pushed to that tag
            self._pins.pop((tag, service.name), None)
            self._set_tag_pin(tag, pin)
        elif expected is not None and expected.digest != pin.digest:
            self.move(tag, pin)
        elif not pin.is_adopted:
            self._keep_tag_of(service)

    def record_removal(self, service: ServiceSpec) -> None:
        """Keep the pin of a service that is removed, for its return."""
        tag = get_tag(service)
        if service.image_pin is not None and service.dray.run is None:
            self._keep_tag_of(service)
            if (tag, service.name) not in self._pins:
                self._put(tag, service.name, service.image_pin)

    def _keep_tag_of(self, service: ServiceSpec) -> None:
        """Store what the tag of a service means, unless that is stored already."""
        tag = get_tag(service)
        if service.image_pin is not None and (tag, _ANY_SERVICE) not in self._pins:
            self._put(tag, _ANY_SERVICE, self.find_tag_pin(tag) or service.image_pin)

    def _set_tag_pin(self, tag: str, pin: ImagePin) -> None:
        deployed = (spec.image_pin for spec in self._followers.get(tag, ()))
        known = (*self.list_known_digests(tag), *(old.digest for old in deployed if old))
        earlier = [digest for digest in dict.fromkeys(known) if digest != pin.digest]
        # The first one stays: it is what the tag goes on naming in a node's Docker.
        del earlier[1 : 1 + max(0, len(earlier) - EARLIER_DIGESTS_MAX)]
        self._put(tag, _ANY_SERVICE, pin, tuple(earlier))

    def _drop_waiting_pins(self, tag: str) -> None:
        self._pins = {key: pin for key, pin in self._pins.items() if key[0] != tag or not key[1]}

    def _put(self, tag: str, service: str, pin: ImagePin, earlier: tuple[str, ...] = ()) -> None:
        self._pins.pop((tag, service), None)
        from dray.views import TagPin

        self._pins[tag, service] = TagPin(tag, replace(pin, is_adopted=False), service, earlier)
