"""Discovers the host's NVIDIA GPUs and the ids by which Docker assigns them to containers.

`nvidia-smi` is asked, which also knows their memory; without it the driver's files in /proc are
read. On a host without the driver this costs two file system accesses.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from dray.model import Gpu
from dray.utils.processes import Worker
from dray.utils.programs import STDOUT

GPUS_MAX: Final = 64  # of one node
SMI_TIMEOUT_S: Final = 20.0  # without persistence mode it loads the driver first, for 3 to 5 s
_OUTPUT_BYTES_MAX: Final = 65_536
_MIB: Final = 1024**2
_DRIVER_DIRECTORY: Final = Path("/proc/driver/nvidia/gpus")
_SMI_QUERY_ARGUMENTS: Final = (
    "--query-gpu=uuid,name,memory.total",
    "--format=csv,noheader,nounits",
)
_GPU_UUID_PATTERN: Final = re.compile(r"GPU-[0-9a-fA-F-]+")


@dataclass(frozen=True, slots=True)
class GpuReading:
    """The GPUs found, sorted by id, and the problem that may have hidden others; empty: none."""

    gpus: tuple[Gpu, ...] = ()
    problem: str = ""


class GpuSource(Protocol):
    """Discovers the host's GPUs."""

    async def read_without_smi(self) -> GpuReading:
        """Return ids and models quickly, without memory sizes."""
        ...

    async def read(self) -> GpuReading:
        """Return the host's GPUs. Takes up to 20 s."""
        ...


class NvidiaGpus:
    """Finds NVIDIA GPUs by `nvidia-smi` or the driver's files; a `GpuSource`."""

    def __init__(self, tool: str = "nvidia-smi", directory: Path = _DRIVER_DIRECTORY) -> None:
        """Set the tool's name, found on PATH, and the driver's directory."""
        self._smi_command = tool
        self._directory = directory

    async def read_without_smi(self) -> GpuReading:
        """Return the GPUs of the driver's files."""
        return GpuReading(await asyncio.to_thread(self._read_driver_files))

    async def read(self) -> GpuReading:
        """Return the host's GPUs."""
        tool = await asyncio.to_thread(shutil.which, self._smi_command)
        files = await self.read_without_smi()
        if tool is None:
            return files
        from_smi = await self._query_smi(tool)
        if from_smi.problem and files.gpus:
            return GpuReading(files.gpus, from_smi.problem)
        return from_smi

    def _read_driver_files(self) -> tuple[Gpu, ...]:
        gpus = []
        with contextlib.suppress(OSError):  # the driver was unloaded meanwhile
            for path in sorted(self._directory.glob("*/information"))[:GPUS_MAX]:
                gpu = parse_driver_information(path.read_text(encoding="ascii", errors="replace"))
                if gpu is not None:
                    gpus.append(gpu)
        return tuple(sorted(gpus, key=lambda gpu: gpu.id))

    async def _query_smi(self, tool: str) -> GpuReading:
        try:
            worker = await Worker.start((tool, *_SMI_QUERY_ARGUMENTS), stderr=STDOUT)
            async with worker, asyncio.timeout(SMI_TIMEOUT_S):
                result = await worker.finish(_OUTPUT_BYTES_MAX)
        except TimeoutError:
            return GpuReading(problem=f"{tool} timed out: check for driver errors in dmesg")
        except OSError as error:
            return GpuReading(problem=f"{tool} cannot be run: {error.strerror}")
        if result.status != 0:
            words = " ".join(result.text.split())[:200]
            return GpuReading(problem=f"{tool} failed with exit code {result.status}: {words}")
        return GpuReading(parse_smi_output(result.text))


def parse_smi_output(text: str) -> tuple[Gpu, ...]:
    """Parse `nvidia-smi`'s lines of `uuid, name, MiB`; other lines are skipped."""
    by_uuid = {}
    for line in text.splitlines():
        uuid, _, rest = line.partition(",")
        name, _, memory = rest.rpartition(",")
        if _GPU_UUID_PATTERN.fullmatch(uuid.strip()) and name.strip():
            size = memory.strip()
            memory_bytes = int(size) * _MIB if size.isdecimal() else 0
            by_uuid[uuid.strip()] = Gpu(uuid.strip(), name.strip(), memory_bytes)
    return tuple(by_uuid[uuid] for uuid in sorted(by_uuid))[:GPUS_MAX]


def parse_driver_information(text: str) -> Gpu | None:
    """Parse an `information` file of the driver; None: it names no GPU."""
    fields = {}
    for line in text.splitlines():
        name, separator, value = line.partition(":")
        if separator:
            fields[name.strip()] = value.strip()
    uuid = fields.get("GPU UUID", "")
    if not _GPU_UUID_PATTERN.fullmatch(uuid):
        return None
    return Gpu(uuid, fields.get("Model", "") or "GPU")
