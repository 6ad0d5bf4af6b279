"""Builds images from prebuilt packages, without a registry or a Docker Engine."""

from __future__ import annotations

import hashlib
import json
import platform
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from benchmarks.applications.catalog.downloads import Download, fetch_debian_packages
from tests.lab.cache import made_once
from tests.lab.debian import run_here
from tests.lab.process import SYSTEM_PATH

BASE_FILES: Final = Path(__file__).with_name("base_image")


@dataclass(frozen=True, slots=True)
class Image:
    """A substitute for a published image, with the same ports, users and volumes."""

    reference: str
    packages: str
    """Debian packages, separated by spaces. They are unpacked, and their scripts do not run."""
    files: Path
    """A directory that is copied to `/image`. Its `build.sh` then runs inside the image."""
    command: str
    entrypoint: str = ""
    ports: Sequence[int] = ()
    volumes: Sequence[str] = ()
    environment: Sequence[str] = ()
    config: Mapping[str, str] = field(default_factory=dict)
    """Further keys of the image's configuration, such as `User`."""
    download: Download | None = None
    """A program that Debian does not package. `build.sh` finds it in `/download`."""

    def build(self) -> Path:
        """Return an archive for `docker load`, from the lab's cache if nothing has changed."""
        # The checkout's path is left out, so that all checkouts share the archive.
        key = hashlib.sha256(repr(replace(self, files=Path())).encode())
        for path in (Path(__file__), *sorted(BASE_FILES.iterdir()), *sorted(self.files.iterdir())):
            if path.is_file():
                key.update(path.name.encode() + path.read_bytes())
        name = self.reference.rpartition("/")[2].partition(":")[0]
        return made_once(f"image-{name}-{key.hexdigest()[:12]}", self._write_archive) / "image.tar"

    def _write_archive(self, directory: Path) -> None:
        root, layer = directory / "root", directory / "layer.tar"
        self._create_root(root)
        run_here(["tar", "--numeric-owner", "-C", str(root), "-cf", str(layer), "."])
        shutil.rmtree(root)
        with layer.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        manifest = {"Config": "config.json", "RepoTags": [self.reference], "Layers": [layer.name]}
        (directory / "manifest.json").write_text(json.dumps([manifest]))
        (directory / "config.json").write_text(json.dumps(self._build_config(digest)))
        members = ("manifest.json", "config.json", layer.name)
        archive = str(directory / "image.tar")
        run_here(["tar", "--remove-files", "-C", str(directory), "-cf", archive, *members])

    def _create_root(self, root: Path) -> None:
        run_here(["cp", "-a", str(fetch_debian_packages(self.packages.split())), str(root)])
        if self.download:
            run_here(["cp", "-a", str(self.download.fetch()), str(root / "download")])
        shutil.copytree(BASE_FILES, root / "base")
        shutil.copytree(self.files, root / "image")
        clean_environment = ("env", "-i", f"PATH={SYSTEM_PATH}")
        run_here([*clean_environment, "chroot", str(root), "bash", "/base/build.sh"])

    def _build_config(self, layer_digest: str) -> dict[str, object]:
        return {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "os": "linux",
            "created": "2000-01-01T00:00:00Z",
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer_digest}"]},
            # Compose 1 looks here for the anonymous volumes that a new container inherits.
            "container_config": {"Volumes": {path: {} for path in self.volumes}},
            "config": {
                "Entrypoint": self.entrypoint.split() or None,
                "Cmd": self.command.split() or None,
                "Env": [f"PATH={SYSTEM_PATH}", "LANG=C.UTF-8", *self.environment],
                "ExposedPorts": {f"{port}/tcp": {} for port in self.ports},
                "Volumes": {path: {} for path in self.volumes},
                **self.config,
            },
        }
