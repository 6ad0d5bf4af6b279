"""Reads a project's containers and their logs from this host's engine, and prints them."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import datetime
import json
import re
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from dray.cli.base.exit_status import ExitCode
from dray.cluster.compose_names import LABEL_CHOSEN_NAME, format_compose_name
from dray.errors import FailedPrecondition, Unavailable, UsageError
from dray.model import SlotKey
from dray.names import TaskId
from dray.utils import http_client

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.views.compose.formats import Row
    from dray.machine.compose_plugin import ImportedProject
    from dray.model import ServiceSpec
    from dray.views import LogLine

ENGINE_TIMEOUT_S: Final = 10.0
_HEADERS: Final = (("Host", "docker"),)
_RESPONSE_BYTES_MAX: Final = 64 * 2**20
_LINE_BYTES_MAX: Final = 65_536
_FRAME_HEADER_BYTES: Final = 8  # the stream, three zeros, and the size of what follows
_HEALTH: Final = re.compile(r"\((?:health: )?(healthy|unhealthy|starting)\)")
_EXIT_CODE: Final = re.compile(r"\((\d+)\)")
_TIMESTAMP: Final = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)\.(\d{9})Z ")


@dataclass(frozen=True, slots=True)
class LocalContainer:
    """A task's container.

    Attributes:
        entry: Its entry in the engine's list.
    """

    slot: SlotKey
    container_id: str
    state: str
    created_unix_s: float
    entry: Mapping[str, Any]

    @property
    def chosen_name(self) -> str:
        """Its service's `container_name`; empty: it has none."""
        return str(self.entry["Labels"].get(LABEL_CHOSEN_NAME, ""))


def list_containers(project: ImportedProject) -> list[LocalContainer]:
    """Return the containers of a project's tasks. Blocks."""
    labels = [f"dray.cluster-id={project.cluster_id}", f"dray.project={project.name}", "dray.slot"]
    query = {"all": "1", "filters": json.dumps({"label": labels})}
    entries = asyncio.run(_fetch_json(project, "/containers/json", query))
    return [
        LocalContainer(
            SlotKey(project.name, found.get("dray.service", ""), int(found["dray.slot"])),
            *(entry["Id"], entry["State"], entry["Created"], entry),
        )
        for entry in entries
        if (found := entry["Labels"])["dray.slot"].isdecimal()
    ]


@contextlib.asynccontextmanager
async def _get(
    project: ImportedProject, path: str, query: Mapping[str, str]
) -> AsyncIterator[http_client.HttpResponse]:
    """Yield the engine's response. The `docker` SDK would need a thread for each line of a log."""
    target = f"{path}?{urlencode(query)}"
    try:
        async with http_client.connect(project.engine_socket) as transport:
            async with asyncio.timeout(ENGINE_TIMEOUT_S):
                response = await http_client.send_request(transport, "GET", target, _HEADERS)
            if response.status != HTTPStatus.OK:
                reason = (await response.read(_LINE_BYTES_MAX)).decode(errors="replace").strip()
                raise FailedPrecondition(f"the Docker Engine refused the request: {reason}")
            yield response
    except BrokenPipeError:  # the reader of the command's output has exited
        raise
    except (OSError, http_client.HttpError) as error:
        raise Unavailable(f"the Docker Engine does not respond: {error}") from error


async def _fetch_json(project: ImportedProject, path: str, query: Mapping[str, str]) -> Any:
    async with _get(project, path, query) as response:
        return json.loads(await response.read(_RESPONSE_BYTES_MAX))


def _select_current(containers: Sequence[LocalContainer]) -> list[LocalContainer]:
    """Return one container for each replica, as Compose has, in the order of their names."""
    ranked = sorted(containers, key=lambda c: (c.state == "running", c.created_unix_s))
    current = {container.slot: container for container in ranked}.values()
    return sorted(current, key=lambda c: format_compose_name(c.slot, c.chosen_name))


def print_list(
    project: ImportedProject,
    containers: Sequence[LocalContainer],
    args: argparse.Namespace,
    context: Context,
) -> ExitCode:
    """Run `dray compose ps`."""
    from dray.cli.views.compose.containers import PS_HEADINGS, PS_TABLE
    from dray.cli.views.compose.formats import format_rows
    from dray.cli.workflows.compose.deployed_comparison import load_local_project
    from dray.cli.workflows.listings.containers import print_lines

    states = args.status or (() if args.all else ("running", "paused", "restarting"))
    shown = [c for c in _select_current(containers) if not states or c.state in states]
    if args.quiet:
        return print_lines(context, (container.container_id for container in shown))
    if args.lists_services:
        return print_lines(context, dict.fromkeys(c.slot.service for c in shown) or [""])
    local = load_local_project(args, context, project.name)
    specs = {spec.name: spec for spec in local.project.services} if local else {}
    rows = [
        build_row(c, specs.get(c.slot.service), context.unix_s(), is_truncated=not args.no_trunc)
        for c in shown
    ]
    return print_lines(context, format_rows(rows, args.template, PS_TABLE, PS_HEADINGS))


def build_row(
    container: LocalContainer, spec: ServiceSpec | None, now_s: float, *, is_truncated: bool
) -> Row:
    """Return the fields of `docker compose ps`.

    Args:
        spec: The service in the Compose file. The engine knows neither its ports nor its networks.
    """
    from dray.cli.views.compose import containers as view
    from dray.cli.views.compose.formats import format_duration
    from dray.images import abbreviate_digests, strip_content_tag

    entry, slot, status = container.entry, container.slot, container.entry["Status"]
    name, mounts = format_compose_name(slot, container.chosen_name), entry.get("Mounts") or ()
    command, sources = entry["Command"], [m.get("Name") or m.get("Source", "") for m in mounts]
    if is_truncated:
        command, sources = view.shorten_fields(command, sources)
    is_up = container.state in ("running", "paused")
    publishers = view.list_publishers(spec) if spec and is_up else []
    image = spec.task.container.image.reference if spec else entry["Image"]
    networks = spec.task.networks if spec else ()
    created = datetime.datetime.fromtimestamp(container.created_unix_s, datetime.UTC)
    return {
        "Command": json.dumps(command, ensure_ascii=False),
        "CreatedAt": f"{created:%Y-%m-%d %H:%M:%S} +0000 UTC",
        "ExitCode": int(code[1]) if (code := _EXIT_CODE.search(status)) else 0,
        "Health": health[1] if (health := _HEALTH.search(status)) else "",
        "ID": container.container_id[: view.SHORT_ID_LENGTH if is_truncated else None],
        "Image": abbreviate_digests(strip_content_tag(image)),
        "Labels": ",".join(f"{key}={value}" for key, value in entry["Labels"].items()),
        "LocalVolumes": str(sum(mount.get("Type") == "volume" for mount in mounts)),
        "Mounts": ",".join(filter(None, sources)),
        "Name": name,
        "Names": name,
        "Networks": ",".join(f"{slot.project}_{item.network}" for item in networks),
        "Ports": ", ".join(map(view.format_publisher, publishers)),
        "Project": slot.project,
        "Publishers": publishers,
        "RunningFor": f"{format_duration(now_s - container.created_unix_s)} ago",
        "Service": slot.service,
        "Size": "0B",
        "State": container.state,
        "Status": status,
    }


def print_logs(
    project: ImportedProject,
    containers: Sequence[LocalContainer],
    args: argparse.Namespace,
    context: Context,
) -> ExitCode:
    """Run `dray compose logs`. As under Compose, the containers' lines are not sorted by time."""
    from dray.cli.views.log_lines import LogLineFormatter
    from dray.utils.concurrency import gather_or_cancel
    from dray.utils.terminal_text import get_raw_stream

    if (tail := args.tail or "all") != "all" and not tail.removeprefix("-").isdecimal():
        raise UsageError(f"--tail takes a number or all, not {tail!r}")
    shown = _select_current(containers)
    printer = LogLineFormatter(
        has_prefix=not args.no_log_prefix,
        has_time=args.timestamps,
        is_color=context.is_color and (context.out.isatty() or context.settings.ansi == "always"),
        container_names={c.slot.service: c.chosen_name for c in shown if c.chosen_name},
    )
    printer.widen_prefix(parse_log_line(container, b"") for container in shown)
    times = {"since": args.since, "until": args.until}
    query = {key: f"{unix_s:.6f}" for key, unix_s in times.items() if unix_s}
    query |= {"stdout": "1", "stderr": "1", "timestamps": "1", "follow": str(int(args.follow))}
    query["tail"] = tail if tail.isdecimal() else "all"

    async def print_lines(container: LocalContainer) -> None:
        path, pending = f"/containers/{container.container_id}", bytearray()
        has_tty = (await _fetch_json(project, f"{path}/json", {}))["Config"]["Tty"]
        async with _get(project, f"{path}/logs", query) as response:
            async for chunk in response.chunks():
                pending += chunk
                lines = (parse_log_line(container, m) for m in pop_messages(pending, has_tty))
                get_raw_stream(context.out).writelines(map(printer.format_line, lines))
                context.out.flush()

    asyncio.run(gather_or_cancel(map(print_lines, shown)))
    return ExitCode.CONVERGED


def pop_messages(pending: bytearray, has_tty: bool) -> Iterator[bytes]:
    """Remove the complete messages from the start of a log stream, and yield them."""
    while pending:
        if has_tty:  # its stream has no frames
            start, end = 0, pending.find(b"\n") + 1 or _LINE_BYTES_MAX
        else:
            start = _FRAME_HEADER_BYTES
            end = start + int.from_bytes(pending[4:start])
        if len(pending) < end:
            return
        yield bytes(pending[start:end])
        del pending[:end]


def parse_log_line(container: LocalContainer, frame: bytes) -> LogLine:
    """Return a message of the engine's log, which is a line or a part of a long one."""
    from dray.views import LogLine

    unix_ns, text = 0, frame
    if match := _TIMESTAMP.match(frame):
        moment = datetime.datetime.fromisoformat(f"{match[1].decode()}Z")
        unix_ns, text = int(moment.timestamp()) * 10**9 + int(match[2]), frame[match.end() :]
    return LogLine(
        TaskId(container.container_id),
        container.slot,
        unix_ns=unix_ns,
        line=text.removesuffix(b"\n"),
        is_partial=not text.endswith(b"\n"),
    )
