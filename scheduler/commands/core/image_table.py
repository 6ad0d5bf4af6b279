"""Records what each image name means in a project, and since when. Pure.

A deployed service keeps the image of its revision. The project's `TagPin`s hold the rest: the image
that a service is to get next, after a build, a pull or its removal, and the image for services that
are new to a name. So services may differ in their images, as they do after a revert.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import replace
from typing import Final

from dray.images import full_name, is_sent, strip_content_tag
from dray.model import ImagePin, ServiceSpec
from dray.scheduler.state.core.lookup import revisions_of, services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SeenTag, TagPin

EARLIER_DIGESTS_MAX: Final = 8
NO_PIN: Final = ImagePin("")
_ANY_SERVICE: Final = ""


def get_reference(service: ServiceSpec) -> str:
    """Return the reference of a service's image."""
    return service.task.container.image.reference


def get_tag(service: ServiceSpec) -> str:
    """Return the normalized name of a service's image, without a digest or a content suffix."""
    return full_name(strip_content_tag(get_reference(service).partition("@")[0]))


def names_content(reference: str) -> bool:
    """Return whether a reference can mean only one image."""
    return "@" in reference or is_sent(reference)


def follows_tag(service: ServiceSpec) -> bool:
    """Return whether a service of a file runs what its tag means in the project."""
    return not (service.pulls_for_each_run or names_content(get_reference(service)))


def read_image(service: ServiceSpec | None) -> TagPin | None:
    """Return the image of a revision; None: there is none, or each node resolves its tag."""
    if service is None:
        return None
    reference, image = get_reference(service), service.task.container.image
    pin = replace(service.image_pin or NO_PIN, is_adopted=False)
    if names_content(reference):
        platforms = service.placement.platforms or tuple(filter(None, [image.platform]))
        return TagPin(get_tag(service), pin, reference=reference, platforms=platforms)
    if pin.digest or service.image_content:
        return TagPin(get_tag(service), pin, content=service.image_content)
    return None


def get_digest(image: TagPin) -> str:
    """Return an image's digest in its registry; empty: none is known."""
    return image.pin.digest or image.reference.partition("@")[2]


def is_same_image(one: TagPin | None, other: TagPin | None) -> bool:
    """Return whether two images are known, and agree in one of their identities."""
    if one is None or other is None:
        return False
    identities = {get_digest(one), one.reference, one.content} - {""}
    return not identities.isdisjoint((get_digest(other), other.reference, other.content))


class ImageTable:
    """The meanings of a project's image names. Its methods change this object only.

    Attributes:
        deployed: The newest revisions of the project's services, by name.
    """

    def __init__(
        self, snapshot: Snapshot, project: str, pins: Iterable[TagPin] | None = None
    ) -> None:
        """Read the table of a project, or take `pins` in its place."""
        stored = snapshot.tag_pins.get(project, ()) if pins is None else pins
        self._snapshot = snapshot
        self._pins = {(pin.tag, pin.service): pin for pin in stored}
        self.deployed = services_of(snapshot, project)
        self._followers: dict[str, list[ServiceSpec]] = {}
        for record in self.deployed.values():
            if not record.spec.pulls_for_each_run:
                self._followers.setdefault(get_tag(record.spec), []).append(record.spec)

    @property
    def pins(self) -> tuple[TagPin, ...]:
        """What is to be stored, the last changed one last."""
        return tuple(self._pins.values())

    def list_followers(self, tag: str) -> Sequence[ServiceSpec]:
        """Return the deployed services whose image has a name."""
        return self._followers.get(tag, ())

    def find_deployed(self, service: ServiceSpec) -> ServiceSpec | None:
        """Return the newest revision of a service, if its image has the same name."""
        record = self.deployed.get(service.name)
        return record.spec if record and get_tag(record.spec) == get_tag(service) else None

    def find_next_image(self, service: ServiceSpec) -> TagPin | None:
        """Return the image that a deployment gives a service; None: it has to be found."""
        tag, deployed = get_tag(service), self.find_deployed(service)
        meaning, own = self.find_meaning(tag), self._pins.get((tag, service.name))
        if own is None and deployed is None:
            return meaning
        own = own or read_image(deployed)
        return meaning if is_same_image(own, meaning) else own

    def find_meaning(self, tag: str) -> TagPin | None:
        """Return the image for a service that is new to a name."""
        if stored := self._pins.get((tag, _ANY_SERVICE)):
            return stored
        # Earlier releases stored images only in services.
        records = [self.deployed[spec.name] for spec in self.list_followers(tag)]
        records.sort(key=lambda r: ((r.spec.image_pin or NO_PIN).resolved_unix_s, r.created_unix_s))
        return next(filter(None, (read_image(record.spec) for record in reversed(records))), None)

    def find_choice_unix_s(self, tag: str) -> float:
        """Return when a release last chose an image for a name; 0: never."""
        meaning = self.find_meaning(tag)
        if meaning is not None and meaning.chosen_unix_s:
            return meaning.chosen_unix_s
        # Earlier releases stored no such time, but their revisions show it.
        times = [meaning.pin.resolved_unix_s if meaning else 0.0]
        for spec in self.list_followers(tag):
            first, *older = revisions_of(self._snapshot, self.deployed[spec.name])
            for record in older:
                if record.spec.pinned_image != spec.pinned_image:
                    break
                first = record
            times.append(first.created_unix_s)
        return max(times)

    def list_known_digests(self, tag: str) -> tuple[str, ...]:
        """Return the digests that a name has meant so far, or was found not to mean."""
        meaning = self.find_meaning(tag)
        images = (*filter(None, map(read_image, self.list_followers(tag))), meaning)
        digests = [get_digest(image) for image in images if image]
        earlier = meaning.earlier_digests if meaning else ()
        return tuple(dict.fromkeys(filter(None, (*earlier, *digests))))

    def list_outdated_services(self) -> list[str]:
        """Return the deployed services for which another image waits."""
        return sorted(
            service.name
            for tag, services in self._followers.items()
            for service in services
            if (tag, service.name) in self._pins and "@" not in get_reference(service)
        )

    def define(self, image: TagPin, known_digests: Iterable[str] = ()) -> None:
        """Give a name a meaning for the services that are new to it."""
        known = dict.fromkeys((*self.list_known_digests(image.tag), *known_digests))
        earlier = [digest for digest in known if digest != get_digest(image)]
        # The first one stays: the tag may go on naming it in a node's Docker.
        del earlier[1 : 1 + max(0, len(earlier) - EARLIER_DIGESTS_MAX)]
        image = replace(image, service=_ANY_SERVICE, earlier_digests=tuple(earlier))
        # These are facts about the nodes, which no revert changes.
        self._put(replace(image, seen_tags=self.list_seen_tags(image.tag)))

    def list_seen_tags(self, tag: str) -> tuple[SeenTag, ...]:
        """Return what a tag named on the nodes when the project last looked."""
        stored = self._pins.get((tag, _ANY_SERVICE))
        return stored.seen_tags if stored else ()

    def record_seen_tags(self, tag: str, seen: tuple[SeenTag, ...]) -> None:
        """Store what a tag that has a meaning names on the nodes."""
        if stored := self._pins.get((tag, _ANY_SERVICE)):
            self._put(replace(stored, seen_tags=seen, nodes=()))

    def move(self, image: TagPin) -> None:
        """Give a name a meaning for all services; the deployed ones get it when they next are."""
        self._drop_waiting_images(image.tag)
        self.define(image)
        for service in self.list_followers(image.tag):
            if not is_same_image(read_image(service), image):
                self.assign(service.name, image)

    def assign(self, service: str, image: TagPin) -> None:
        """Let an image wait for the next deployment of one service."""
        self._put(replace(image, service=service, earlier_digests=(), nodes=(), seen_tags=()))

    def forget(self, tag: str) -> None:
        """Let the next service that is new to a name resolve it."""
        self._drop_waiting_images(tag)
        self._pins.pop((tag, _ANY_SERVICE), None)

    def restore(
        self,
        pins: Iterable[TagPin],
        services: Iterable[ServiceSpec],
        now_unix_s: float,
        *,
        changes_services: bool,
    ) -> None:
        """Give names the meanings that they had in a release, whose services these are.

        What its services ran counts, if the release has recorded an image that still waited. A
        revert that makes no release leaves the builds and pulls that have followed the last one.
        """
        recorded = {image.tag: image for image in pins if image.service == _ANY_SERVICE}
        in_use = list(filter(None, map(read_image, services)))
        confirmed = {
            one.tag: recorded[one.tag]
            for one in in_use
            if is_same_image(one, recorded.get(one.tag))
        }
        images = (recorded | {one.tag: one for one in in_use} | confirmed).values()
        if changes_services or self.has_moved_idle_names(images):
            for image in images:
                self._return_to(image, now_unix_s)

    def _return_to(self, image: TagPin, now_unix_s: float) -> None:
        """Give a name an earlier meaning, and let no build or pull from before now replace it."""
        self._drop_waiting_images(image.tag)
        self.define(replace(image, chosen_unix_s=now_unix_s, nodes=()))

    def has_moved_idle_names(self, before: Iterable[TagPin]) -> bool:
        """Return whether a name that no deployed service has means another image than before."""
        return any(
            image.service == _ANY_SERVICE
            and not self.list_followers(image.tag)
            and not is_same_image(image, self.find_meaning(image.tag))
            for image in before
        )

    def record_revisions(
        self, services: Sequence[ServiceSpec], reverted: Container[str], now_unix_s: float
    ) -> None:
        """Take note of new revisions. An image that is not the expected one moves its name.

        After a revert, the other deployed services keep their images, and no other one waits.
        """
        expected = [self.find_next_image(service) for service in services]
        for service, image in zip(services, expected, strict=True):
            self._record_revision(service, image, now_unix_s, is_revert=service.name in reverted)
        for service in services:
            key = get_tag(service), service.name
            if is_same_image(self._pins.get(key), read_image(service)):
                del self._pins[key]

    def _record_revision(
        self, service: ServiceSpec, expected: TagPin | None, now_unix_s: float, *, is_revert: bool
    ) -> None:
        record, old = self.deployed.get(service.name), self.find_deployed(service)
        if record is not None and old is None:
            self._keep_meaning(record.spec)
            self._pins.pop((get_tag(record.spec), service.name), None)
        image = read_image(service)
        if image is None or is_same_image(image, read_image(old)):
            return
        if is_revert:
            self._return_to(image, now_unix_s)
        elif service.dray.run is not None or expected is None or is_same_image(image, expected):
            self._keep_meaning(service, now_unix_s)  # a run may copy a job for which a pull waits
        elif image.reference:  # it names one image, whatever the other services run
            self._pins.pop((image.tag, service.name), None)
            self.define(replace(image, chosen_unix_s=now_unix_s))
        else:
            self.move(replace(image, chosen_unix_s=now_unix_s))

    def record_removal(self, service: ServiceSpec) -> None:
        """Keep the image of a service that is removed, for its return."""
        if service.dray.run is None and (image := read_image(service)):
            self._keep_meaning(service)
            if (image.tag, service.name) not in self._pins:
                self.assign(service.name, image)

    def _keep_meaning(self, service: ServiceSpec, now_unix_s: float = 0.0) -> None:
        """Store what the name of a service's image means, unless that is stored already."""
        tag = get_tag(service)
        meaning = self.find_meaning(tag) or read_image(service)
        if meaning is not None and not meaning.chosen_unix_s:
            self.define(replace(meaning, chosen_unix_s=self.find_choice_unix_s(tag) or now_unix_s))

    def _drop_waiting_images(self, tag: str) -> None:
        self._pins = {key: pin for key, pin in self._pins.items() if key[0] != tag or not key[1]}

    def _put(self, image: TagPin) -> None:
        key = image.tag, image.service
        if self._pins.get(key) != image:
            self._pins.pop(key, None)
            self._pins[key] = image
