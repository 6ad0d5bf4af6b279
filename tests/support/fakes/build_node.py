"""Fakes a node's side of a build relay."""

from __future__ import annotations

import asyncio
import io
import tarfile
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from hashlib import sha256

from dray.cluster.builds import BuildOrder, BuildReport, BuiltImage
from dray.errors import DrayError
from dray.images import sent_reference


@dataclass
class FakeBuildRelay:
    """Builds images whose content depends on the archive's files and the step.

    Attributes:
        error: Raised after the output, instead of a result.
        gate: The build lasts until it is set.
    """

    order: BuildOrder
    error: DrayError | None = None
    gate: asyncio.Event | None = None
    archive: bytearray = field(default_factory=bytearray)
    _received: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def copied_bytes(self) -> int:
        """The size of the archive."""
        return len(self.archive)

    async def send(self, message: object) -> None:
        """Keep a piece of the archive."""
        assert isinstance(message, bytes)
        self.archive += message

    async def end_input(self) -> None:
        """Begin to build."""
        self._received.set()

    def read_files(self) -> dict[str, bytes]:
        """Return the regular files of the archive."""
        with tarfile.open(fileobj=io.BytesIO(self.archive)) as tar:
            files = (member for member in tar if member.isfile())
            # The guard takes `extractfile` for a blocking read.
            return {f.name: bytes(self.archive[f.offset_data :][: f.size]) for f in files}

    async def output(self) -> AsyncIterator[BuildReport]:
        """Yield a line and an image for each wanted service."""
        await self._received.wait()
        for step in (step for step in self.order.steps if step.service in self.order.services):
            yield BuildReport(f"building {step.image} for {step.service}\n")
            if self.gate is not None:
                await self.gate.wait()
            if self.error is not None:
                raise self.error
            inputs = repr((self.read_files(), step.options, [v.value for v in step.variables]))
            digest = f"sha256:{sha256(inputs.encode()).hexdigest()}"
            reference = sent_reference(step.image, digest)
            yield BuildReport(
                image=BuiltImage(
                    step.service, step.image, reference, digest, digest, "linux/amd64", (digest,)
                )
            )
