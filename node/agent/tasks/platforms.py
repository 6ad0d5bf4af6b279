"""Checks whether this node can run an image's CPU architecture, natively or by emulation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from dray.model import ImageOptions
from dray.node.runtime.core.platforms import is_foreign_platform, parse_emulated_architectures
from dray.node.runtime.interface import PullResult, RefusalKind, Refused, Runtime

__all__ = ["BINFMT_DIRECTORY", "PlatformChecker", "read_emulated_architectures"]

BINFMT_DIRECTORY: Final = Path("/proc/sys/fs/binfmt_misc")
_BINFMT_FILE_BYTES_MAX: Final = 4_096
_FOREIGN_IMAGES_MAX: Final = 1_024  # images


class PlatformChecker:
    """Compares the platforms of images with the node's, and remembers the foreign ones."""

    def __init__(self, runtime: Runtime, emulated: Callable[[], frozenset[str] | None]) -> None:
        """Start without images.

        Args:
            runtime: The engine, asked once for the node's platform.
            emulated: Returns the architectures that the kernel emulates, None if it does not say;
                blocks.
        """
        self._runtime = runtime
        self._read_emulated_architectures = emulated
        self._node_platform = ""
        self._foreign_platform_by_digest: dict[str, str] = {}

    async def get_node_platform(self) -> str:
        """Return the node's own platform, such as "linux/amd64"."""
        if not self._node_platform:
            engine = await self._runtime.info()
            self._node_platform = f"{engine.os}/{engine.architecture}"
        return self._node_platform

    async def check_image_platform(self, image: ImageOptions, pulled: PullResult) -> Refused | None:
        """Return why an image cannot run here; None if it can, or may.

        An image of another platform is tried if the user asked for it with `platform:`, or if an
        emulator may run it.
        """
        if not is_foreign_platform(pulled.platform, await self.get_node_platform()):
            return None
        self._foreign_platform_by_digest[pulled.image_digest] = pulled.platform
        if len(self._foreign_platform_by_digest) > _FOREIGN_IMAGES_MAX:
            del self._foreign_platform_by_digest[next(iter(self._foreign_platform_by_digest))]
        emulated = await asyncio.to_thread(self._read_emulated_architectures)
        architecture = pulled.platform.split("/")[1]
        if image.platform or emulated is None or architecture in emulated:
            return None
        return Refused(
            RefusalKind.WRONG_PLATFORM,
            f"image {image.reference} is {pulled.platform}, node is {self._node_platform}: "
            f"build it for {self._node_platform}, or restrict the service to nodes with its own "
            "platform",
        )

    def describe_platform_mismatch(self, image_digest: str) -> str:
        """Return a remark for a failed container of an image; empty if the platform fits."""
        platform = self._foreign_platform_by_digest.get(image_digest, "")
        return f"image is {platform}, node is {self._node_platform}" if platform else ""


def read_emulated_architectures(directory: Path = BINFMT_DIRECTORY) -> frozenset[str] | None:
    """Return the architectures that the kernel emulates; None: it does not say. Blocks."""
    try:
        if not (directory / "register").exists():
            return None  # not mounted here; there may be emulators all the same
        return parse_emulated_architectures(
            path.read_text(encoding="ascii", errors="replace")[:_BINFMT_FILE_BYTES_MAX]
            for path in directory.iterdir()
            if path.name not in ("register", "status")
        )
    except OSError:
        return None
