"""Runs a node's builds without a leader. As a program, it runs a pickled job on a lab's host."""

from __future__ import annotations

import asyncio
import io
import json
import pickle
import sys
import tarfile
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

from dray.clock import SystemClock
from dray.cluster.builds import BuildOrder, BuildReport, BuildStep, BuildVariable, BuiltImage
from dray.errors import DrayError
from dray.node.features.builds.feature import BuildQueue
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.node.settings import NodeSettings
from dray.utils.concurrency import wait_for_first

ROOT = "/dray-files"


def make_step(
    service: str,
    image: str = "",
    variables: Mapping[str, str] = {},
    definitions: Mapping[str, Any] = {},
    **options: Any,
) -> BuildStep:
    """Return a step whose context is the root, unless `options` name another."""
    values = tuple(BuildVariable(name, value.encode()) for name, value in variables.items())
    text = json.dumps({"context": ROOT, **options})
    return BuildStep(service, image or f"shop-{service}", text, json.dumps(definitions), values)


def make_order(*steps: BuildStep, **fields: Any) -> BuildOrder:
    """Return an order for the first step's image."""
    return BuildOrder("shop", steps, (steps[0].service,), ROOT, **fields)


def pack(files: Mapping[str, str | Path]) -> bytes:
    """Return a tar archive; a path stands for a symbolic link to it."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files.items():
            member, data = tarfile.TarInfo(name), str(content).encode()
            if isinstance(content, Path):
                member.type, member.linkname, data = tarfile.SYMTYPE, str(content), b""
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return archive.getvalue()


@dataclass
class BuildRelay:
    """The relay of a leader that sends an archive, and ends the call when `closed` is set."""

    archive: bytes
    on_output: Callable[[str], object] = lambda _: None
    closed: asyncio.Event = field(default_factory=asyncio.Event)
    output: str = ""
    images: list[BuiltImage] = field(default_factory=list)

    async def receive_archive(self) -> AsyncIterator[bytes]:
        """Yield the archive."""
        yield self.archive

    async def send(self, report: BuildReport) -> None:
        """Keep a report."""
        self.output += report.output
        self.images += filter(None, [report.image])
        self.on_output(report.output)

    async def run_until_closed(self, work: Coroutine[None, None, None]) -> None:
        """Run the build until it is done or cancelled."""
        await wait_for_first(work, self.closed.wait())


def make_queue(runtime: object, directory: Path, **settings: Any) -> BuildQueue:
    """Return the builds of a node that keeps its files in a directory."""
    places = {"data_dir": directory / "data", "run_dir": directory / "run"}
    chosen = NodeSettings(scheduler=(), name="host1", advertise="127.0.0.1", **places, **settings)
    node = SimpleNamespace(settings=chosen, runtime=runtime, clock=SystemClock(), log=Mock())
    return BuildQueue(cast("Any", node))


async def _run_job(order: BuildOrder, archive: bytes, settings: dict[str, Any]) -> None:
    """Print the output, then the result as JSON. A step that prints CANCEL cancels the build."""

    def show(text: str) -> None:
        print(text, end="", flush=True)
        if " CANCEL\n" in f" {text}":
            relay.closed.set()

    runtime, relay, problem = DockerRuntime(Path("/run/docker.sock")), BuildRelay(archive, show), ""
    queue = make_queue(runtime, Path("/var/lib/builds"), **settings)
    await queue.remove_leftovers()
    try:
        await queue.serve(cast("Any", relay), order)
    except DrayError as error:
        problem = str(error)
    await runtime.close()
    print(json.dumps({"problem": problem, "images": [asdict(image) for image in relay.images]}))


if __name__ == "__main__":
    asyncio.run(_run_job(*pickle.loads(bytes.fromhex(sys.stdin.read()))))  # noqa: S301 - a test's
