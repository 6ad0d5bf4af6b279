"""Builds and reads archives in the format of `docker save`."""

from __future__ import annotations

import io
import json
import platform
import tarfile
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from hashlib import sha256


def pack(files: Mapping[str, bytes], links: Mapping[str, str] | None = None) -> bytes:
    """Return a tar archive."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
        for name, target in (links or {}).items():
            link = tarfile.TarInfo(name)
            link.type, link.linkname = tarfile.SYMTYPE, target
            archive.addfile(link)
    return buffer.getvalue()


def unpack(data: bytes) -> dict[str, bytes]:
    """Return the files of a tar archive."""
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        return {entry.name: data[entry.offset_data :][: entry.size] for entry in archive}


def compute_digests(layers: Sequence[bytes]) -> tuple[str, ...]:
    """Return the digests of uncompressed layers."""
    return tuple(f"sha256:{sha256(layer).hexdigest()}" for layer in layers)


def build_image_files(
    layers: Sequence[bytes], *, omitted: int = 0, encode: Callable[[bytes], bytes] = bytes
) -> dict[str, bytes]:
    """Return the files of an image's archive, without those of its `omitted` lowest layers."""
    config = {
        "architecture": platform.machine().replace("x86_64", "amd64").replace("aarch64", "arm64"),
        "os": "linux",
        "config": {},
        "rootfs": {"type": "layers", "diff_ids": compute_digests(layers)},
    }
    names = [f"{index}/layer.tar" for index in range(len(layers))]
    manifest = [{"Config": "config.json", "RepoTags": ["bank:1"], "Layers": names}]
    return {
        **{names[index]: encode(layers[index]) for index in range(omitted, len(layers))},
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }


def read_layers(data: bytes) -> list[bytes | None]:
    """Return the layer files of an archive in order; None for one that it omits."""
    files = unpack(data)
    return [files.get(name) for name in json.loads(files["manifest.json"])[0]["Layers"]]


async def stream(data: bytes, size_bytes: int = 700) -> AsyncGenerator[bytes]:
    """Yield data in chunks."""
    for start in range(0, len(data), size_bytes):
        yield data[start : start + size_bytes]
