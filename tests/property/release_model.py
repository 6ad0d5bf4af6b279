"""What docs/concepts/releases.md promises, for one project. It imports nothing from dray."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace

RELEASES_KEPT = 10


@dataclass(frozen=True)
class Content:
    """What a container runs, apart from secrets."""

    image: str
    files: tuple[tuple[str, bytes], ...]

    @property
    def is_broken(self):
        """Whether the container exits at once."""
        return any(content.startswith(b"bad") for _, content in self.files)


@dataclass
class Release:
    """The content of each service, the project's configs, and what became of them."""

    number: int
    contents: dict[str, Content]
    configs: dict[str, bytes]
    has_served: bool = False
    is_reverted: bool = False


class Model:
    """The releases of a project, and the images that its next deployment takes."""

    def __init__(self, tags, first_image):
        """Begin before the first deployment; `tags` has each service's image name."""
        self.tags, self.releases, self.running = tags, [], {}
        self.replicas = {}
        self.next_images = dict.fromkeys(tags, first_image)
        self._times = itertools.count(1)
        self._chosen_at = dict.fromkeys(tags.values(), 0)
        self._builds = {}  # by place: when its last build ran, and the image

    @property
    def contents(self):
        """The content of each service in the newest release."""
        return self.releases[-1].contents if self.releases else {}

    def build(self, place, image):
        """Build an image on a computer or on a node."""
        self._builds[place] = next(self._times), image

    def pull(self, tag, image):
        """Let the next deployment of a name's services take an image."""
        self.next_images |= {name: image for name in self.tags if self.tags[name] == tag}
        self._chosen_at[tag] = next(self._times)

    def use_builds(self, tag, names, places):
        """Take the last build of these places, if it is newer than the release that has chosen."""
        built_at, image = max(self._builds.get(place, (0, "")) for place in places)
        is_wanted = any(self.next_images[name] != image for name in names if self.tags[name] == tag)
        if built_at > self._chosen_at[tag] and is_wanted:
            self.pull(tag, image)

    def deploy(self, files, configs):
        """Deploy some services, each with its files; `configs` are those that are not private."""
        self._store({name: Content(self.next_images[name], files[name]) for name in files}, configs)

    def settle(self):
        """Let the updates end; a broken one is rolled back."""
        self.running |= {name: one for name, one in self.contents.items() if not one.is_broken}

    def choose_revert_release(self):
        """Return the release of a revert without a number; None: none has served."""
        good = [one for one in self.releases[:-1] if one.has_served and not one.is_reverted]
        return good[-1] if good else None

    def revert_project(self, target):
        """Return all services to a release."""
        old = self.contents
        if (target.contents, target.configs) != (old, self.releases[-1].configs):
            for release in self._list_later(target):
                release.is_reverted = True
            self._store(target.contents, target.configs)
        if target.contents != old:
            for name, content in target.contents.items():
                self._choose_again(name, content.image)

    def revert_services(self, targets):
        """Return services to the contents that they had, each in the given release."""
        old, new = self.contents, {name: one.contents[name] for name, one in targets.items()}
        for name in (name for name in new if new[name] != old[name]):
            for release in self._list_later(targets[name]):
                release.is_reverted |= release.contents[name] != new[name]
        self._store(new, {})
        for name in (name for name in new if new[name].image != old[name].image):
            self._choose_again(name, new[name].image)

    def remove(self):
        """Remove the project. Its images are remembered."""
        self.releases, self.running = [], {}

    def _list_later(self, target):
        return [release for release in self.releases if release.number > target.number]

    def _choose_again(self, name, image):
        """Let no earlier build or pull of a service's image name count."""
        tag = self.tags[name]
        self.pull(tag, image)
        self.next_images |= {
            n: one.image for n, one in self.contents.items() if self.tags[n] == tag
        }

    def _store(self, contents, configs):
        if not self.releases:
            self.releases = [Release(1, contents, configs)]
            return
        *earlier, last = self.releases
        new = Release(last.number + 1, last.contents | contents, last.configs | configs)
        if (new.contents, new.configs) != (last.contents, last.configs):
            self.releases = [*earlier, replace(last, has_served=last.contents == self.running), new]
            target, old = self.choose_revert_release(), self.releases[:-RELEASES_KEPT]
            self.releases = [one for one in self.releases if one is target or one not in old]
