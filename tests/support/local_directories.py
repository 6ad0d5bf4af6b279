"""A checkout and a volume, between which the real code ships files."""

from __future__ import annotations

import os

from dray.cluster.directories import encode_frame_header, select_contents
from dray.compose.mounts.directory_plan import ShippedPath
from dray.deploy.directories.scan import DiskSource, ScanOptions, read_version
from dray.node.volumes.local.merge import VolumeDirectory
from dray.node.volumes.local.store import Upload, VersionStore


class Rig:
    """A checkout's `./conf`, a node's store, and the volume."""

    def __init__(self, root):
        self.local, self.volume = root / "checkout/conf", root / "volume"
        self.local.mkdir(parents=True)
        self.volume.mkdir()
        self.store = VersionStore(root / "store", "shop")
        self.directory = VolumeDirectory(self.store, str(self.volume), (0, 0))
        self.sent = []

    def upload(self, *, origin="a", key="./conf", parts=(), **options):
        """Store the checkout's version, in small pieces."""
        path = ShippedPath(str(self.local), key, parts=set(parts))
        version = read_version(
            DiskSource(), path, ScanOptions(str(self.local.parent), origin, **options)
        )
        contents = select_contents(version.manifest, self.store.list_missing(version.manifest))
        self.sent = sorted(os.path.basename(version.paths_by_content[d]) for d, _ in contents)
        stream = encode_frame_header(version.digest, len(version.encoded)) + version.encoded
        for digest, size_bytes in contents:
            stream += encode_frame_header(digest, size_bytes)
            stream += b"".join(DiskSource().read_pieces(version.paths_by_content[digest]))
        upload = Upload(self.store, version.digest)
        for start in range(0, len(stream), 37):
            upload.write(stream[start : start + 37])
        upload.close()
        return version

    def up(self, overwrite=(), **options):
        """Check, upload and update, as `dray up` does; return the report that it prints."""
        digest = self.upload(**options).digest
        checked = self.directory.update(digest, is_dry_run=True, overwrite=overwrite)
        if checked.conflicts:
            return checked
        if overwrite:
            self.directory.update(digest, is_dry_run=False, overwrite=overwrite)
        report = self.directory.update(digest, is_dry_run=False)
        return report if report.added else checked

    def list_recoverable(self):
        """Return the path and the text of each file that the node has saved."""
        updates = self.store.directory.glob("replaced/*/*")
        return {item for update in updates for item in read(update).items()}


def write(root, files):
    """Write files by their relative paths."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def read(root):
    """Return the regular files by their relative paths."""
    files = (path for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(path.relative_to(root)): path.read_text() for path in files}
