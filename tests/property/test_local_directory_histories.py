"""Whatever two checkouts, a server and a container do, dray loses no byte and hides no edit."""

from __future__ import annotations

import os
import random
import shutil
from pathlib import Path

import pytest

from dray.node.volumes.local.merge import VolumeDirectory
from dray.node.volumes.local.store import VersionStore
from tests.support.local_directories import Rig, read, write

PATHS = ("a", "b", "c", "sub/d", "sub/e")
STEP_WEIGHTS = {
    **dict.fromkeys(("edit", "delete", "write_in_volume", "fetch"), 4),
    **dict.fromkeys(("delete_in_volume", "rename_in_volume", "chown", "copy_in", "pull"), 1),
    **dict.fromkeys(("clone", "overwrite", "revert", "protect", "move", "back_up", "restore"), 1),
    "up": 10,
}
# Others have no `trusted` attributes, so their records do not follow a volume, as on NFS.
IS_ROOT = os.geteuid() == 0


class History:
    """The real scan, store and merge, beside a model of who has written what."""

    def __init__(self, root: Path, rng: random.Random):
        self.root, self.rng, self.rig = root, rng, Rig(root)
        self.serial = 0
        self.origin = ""
        self.foreign = {}  # the files that a container, the server or `volume cp` has written
        self.allowed = set()  # those of them that a user has allowed dray to overwrite
        self.deployed = {"laptop": {}, "ci": {}}  # what each checkout has deployed last
        self.commits, self.digests, self.backups = [{}], [], []
        if rng.random() < 0.5:  # the volume is a server's directory
            self.foreign = {path: f"server {path}" for path in rng.sample(PATHS, 3)}
            write(self.rig.volume, self.foreign)
            self.commits.append(dict(self.foreign))

    def run(self, step):
        """Do one step, with either checkout."""
        self.serial += 1
        self.origin = self.rng.choice(("laptop", "laptop", "ci"))
        self.rig.local = self.root / self.origin / "conf"
        self.rig.local.mkdir(parents=True, exist_ok=True)
        getattr(self, f"_{step}")(self.rng.choice(PATHS))

    def _edit(self, path):
        write(self.rig.local, {path: f"edit {self.serial:03}"})

    def _delete(self, path):
        (self.rig.local / path).unlink(missing_ok=True)

    def _fetch(self, _):
        write(self.rig.local, read(self.rig.volume))

    def _pull(self, _):
        write(self.rig.local, self.commits[-1])

    def _clone(self, _):
        shutil.rmtree(self.rig.local)
        write(self.rig.local, self.rng.choice(self.commits))

    def _chown(self, _):
        top = self.rng.choice((self.rig.local.parent, self.rig.local, self.rig.volume))
        uid = self.rng.choice((33, 501, 1001))
        for path in (top, *top.rglob("*")):
            os.chown(path, uid if IS_ROOT else -1, -1)

    def _write_in_volume(self, path):
        """Write in place, with the size of an edit, and with an old time as rsync sets it."""
        self._write_foreign(path, f"data {self.serial:03}")

    def _copy_in(self, path):
        if text := read(self.rig.local).get(path):
            self._delete_in_volume(path)
            self._write_foreign(path, text)

    def _write_foreign(self, path, text):
        write(self.rig.volume, {path: text})
        os.utime(self.rig.volume / path, (self.serial, self.serial))
        self.foreign[path] = text
        self.allowed.discard(path)

    def _delete_in_volume(self, path):
        (self.rig.volume / path).unlink(missing_ok=True)
        self.foreign.pop(path, None)

    def _rename_in_volume(self, path):
        if path != "a" and (text := read(self.rig.volume).get(path)):
            (self.rig.volume / path).rename(self.rig.volume / "a")
            self.foreign.pop(path, None)
            self.foreign["a"] = text
            self.allowed.discard("a")

    def _overwrite(self, path):
        if path in read(self.rig.local):
            self._up(path, overwrite=[path])

    def _up(self, _, overwrite=()):
        before, local = read(self.rig.volume), read(self.rig.local)
        report = self.rig.up(overwrite, origin=self.origin)
        if report.conflicts:
            assert read(self.rig.volume) == before
            assert not IS_ROOT or set(report.conflicts) <= self.foreign.keys() - set(overwrite)
            return
        self.allowed.update(overwrite)
        after = self._check_changes(before, report)
        unsent = {path for path, text in local.items() if after.get(path) != text}
        assert unsent <= set(report.differing.paths) - set(overwrite)
        assert not IS_ROOT or unsent & after.keys() <= self.foreign.keys()
        deleted = self.deployed[self.origin].keys() - local.keys()
        assert deleted & after.keys() <= set(report.kept)
        self.deployed[self.origin] = local
        self.commits.append(local)
        self.digests.append(self.rig.upload(origin=self.origin).digest)

    def _revert(self, _):
        if len(self.digests) > 1:
            self.digests.append(self.digests[-2])
            self.deployed = {"laptop": {}, "ci": {}}
            self._start()

    def _protect(self, _):
        self._replace_volume(self.rig.volume)

    def _move(self, _):
        """The new node gets the versions, and none of the old node's other records."""
        old, self.rig.store = self.rig.store, VersionStore(self.root / f"n{self.serial}", "shop")
        for kind in ("manifests", "contents"):
            old.create(kind).rename(self.rig.store.create(kind))
        self._replace_volume(self.rig.volume)

    def _back_up(self, _):
        copy = shutil.copytree(self.rig.volume, self.root / f"backup{self.serial}")
        self.backups.append((copy, dict(self.foreign), set(self.allowed)))

    def _restore(self, _):
        if self.backups:
            copy, foreign, allowed = self.rng.choice(self.backups)
            self.foreign, self.allowed = dict(foreign), set(allowed)
            self.deployed = {"laptop": {}, "ci": {}}
            self._replace_volume(copy)

    def _replace_volume(self, source):
        """Copy it with its times and extended attributes, as the archives of volumes do."""
        self.rig.volume = shutil.copytree(source, self.root / f"volume{self.serial}")
        self.rig.directory = VolumeDirectory(self.rig.store, str(self.rig.volume), (0, 0))
        if not IS_ROOT:
            self.deployed = {"laptop": {}, "ci": {}}
        self._start()

    def _start(self):
        """A new container brings the volume to the deployed version."""
        if self.digests:
            before = read(self.rig.volume)
            report = self.rig.directory.update(self.digests[-1], is_dry_run=False)
            self._check_changes(before, report)

    def _check_changes(self, before, report):
        after = read(self.rig.volume)
        gone = {path: text for path, text in before.items() if after.get(path) != text}
        for path in gone.keys() & self.foreign.keys():
            assert path in self.allowed & after.keys(), f"{path} is lost: {gone[path]}"
            del self.foreign[path]
        if after != before:
            assert gone.items() <= self.rig.list_recoverable()
            assert {*report.replaced.paths, *report.removed.paths} == gone.keys()
            assert set(report.added.paths) == after.keys() - before.keys()
        return after


@pytest.mark.parametrize("seed", range(30))
def test_no_foreign_byte_is_lost_and_no_edit_is_dropped_in_silence(tmp_path, monkeypatch, seed):
    """Every change is named and can be recovered, and only foreign files cause conflicts."""
    monkeypatch.setattr(os, "fsync", lambda _: None)  # no step cuts the power
    rng = random.Random(seed)
    history = History(tmp_path, rng)
    for step in rng.choices([*STEP_WEIGHTS], [*STEP_WEIGHTS.values()], k=60):
        history.run(step)
