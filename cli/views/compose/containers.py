"""Presents tasks as the containers that `docker compose` would have: one for each replica."""

from __future__ import annotations

import datetime
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from dray.cli.views.compose.formats import Row, format_duration
from dray.cli.views.tasks import to_docker_state
from dray.images import abbreviate_digests, strip_content_tag
from dray.model import GLOBAL_KINDS
from dray.names import job_of_run

if TYPE_CHECKING:
    from dray.model import ServiceRecord, ServiceSpec, SlotKey
    from dray.views import Task

PS_TABLE: Final = (
    "{{.Name}}\t{{.Image}}\t{{.Command}}\t{{.Service}}\t{{.RunningFor}}\t{{.Status}}\t{{.Ports}}"
)
_PS_FIELDS: Final = "Command Health Image Labels Mounts Name Names Networks Ports Project"
PS_HEADINGS: Final = {
    **{key: key.upper() for key in f"{_PS_FIELDS} Publishers Service Size State Status".split()},
    "CreatedAt": "CREATED AT",
    "ExitCode": "EXIT CODE",
    "ID": "CONTAINER ID",
    "LocalVolumes": "LOCAL VOLUMES",
    "RunningFor": "CREATED",
}
SHORT_ID_LENGTH: Final = 12
_COMMAND_LENGTH_MAX: Final = 20
_MOUNT_LENGTH_MAX: Final = 15
_UP_STATES: Final = ("running", "paused")
STOPPED_EXIT_CODE: Final = 143  # 128 + SIGTERM; nodes report no code of what they stop


@dataclass(frozen=True, slots=True)
class Container:
    """A replica or a one-off run.

    Attributes:
        state: Docker's word for it, or "unknown" if its node does not report.
        task: None: it is stopped, and the leader does not remember its last task.
    """

    record: ServiceRecord
    number: int
    state: str
    task: Task | None = None

    @property
    def is_one_off(self) -> bool:
        """Whether it belongs to a run."""
        return self.record.spec.dray.run is not None

    @property
    def service(self) -> str:
        """The name of its service in the Compose file."""
        name = self.record.spec.name
        return job_of_run(name) if self.is_one_off else name

    @property
    def name(self) -> str:
        """Its name under Compose."""
        spec, project = self.record.spec, self.record.project
        if self.is_one_off:
            return f"{project}-{spec.name}"
        return (self.number == 1 and spec.task.container_name) or (
            f"{project}-{spec.name}-{self.number}"
        )

    @property
    def image(self) -> str:
        """Its image, as the Compose file names it."""
        return strip_content_tag(self.record.spec.task.container.image.reference)

    @property
    def container_id(self) -> str:
        """Docker's id of it on its node; empty: there is none."""
        return self.task.observed.container_id if self.task and self.task.observed else ""

    @property
    def started_unix_s(self) -> float:
        """When it last started; 0: never, or unknown."""
        report = self.task and (self.task.observed or self.task.job_result)
        return report.started_unix_s if report else 0.0


def list_containers(records: Iterable[ServiceRecord], tasks: Sequence[Task]) -> list[Container]:
    """Return the containers of services by name, from their tasks and the history of those."""
    chosen: dict[tuple[str, str], dict[int, Task]] = {}
    for task in sorted(tasks, key=_rank):
        chosen.setdefault((task.slot.project, task.slot.service), {})[task.slot.slot] = task
    containers = []
    for record in records:
        by_number = chosen.get((record.project, record.spec.name), {})
        current = {number for number, task in by_number.items() if not task.is_replaced}
        containers += [
            Container(record, n, to_docker_state(by_number[n]) or "unknown", by_number[n])
            for n in current
        ]
        stopped = 0 if record.spec.dray.schedule else record.stopped_replicas
        numbers: Iterable[int] = range(1, stopped + 1)
        if stopped and record.spec.mode.kind in GLOBAL_KINDS:  # its slots are those of the nodes
            numbers = list(by_number) or numbers
        state = "created" if record.revision == 1 or record.creates_container else "exited"
        containers += [
            Container(record, number, state, by_number.get(number))
            for number in numbers
            if number not in current
        ]
    return sorted(containers, key=lambda container: container.name)


def _rank(task: Task) -> tuple[bool, bool, float]:
    """Return a key that is highest for the task that serves a slot, or else for its latest."""
    is_serving = to_docker_state(task) in _UP_STATES and not (task.is_stopping or task.is_replaced)
    return not task.is_replaced, is_serving, task.observed.since_unix_s if task.observed else 0.0


def index_by_slot(containers: Iterable[Container]) -> dict[SlotKey, Container]:
    """Return the containers that have a task."""
    return {container.task.slot: container for container in containers if container.task}


def build_ps_row(container: Container, now_s: float, *, is_truncated: bool) -> Row:
    """Return the fields of `docker compose ps`."""
    spec, project = container.record.spec, container.record.project
    created_unix_s = container.started_unix_s or container.record.created_unix_s
    created = datetime.datetime.fromtimestamp(int(created_unix_s), datetime.UTC)
    command = " ".join(
        (*(spec.task.container.entrypoint or ()), *(spec.task.container.command or ()))
    )
    mounts = [mount for mount in spec.task.container.mounts if mount.kind.name != "TMPFS"]
    sources = [
        f"{project}_{mount.source}"
        if mount.kind.name == "VOLUME" and mount.source
        else mount.source
        for mount in mounts
    ]
    if is_truncated:
        command, sources = shorten_fields(command, sources)
    # A task has them with its node's default address.
    ports = (container.task and container.task.ports) or spec.ports
    publishers = (
        list_publishers(replace(spec, ports=ports)) if container.state in _UP_STATES else []
    )
    return {
        "Command": json.dumps(command, ensure_ascii=False),
        "CreatedAt": f"{created:%Y-%m-%d %H:%M:%S} +0000 UTC",
        "ExitCode": _find_exit_code(container),
        "Health": _find_health(container),
        "ID": container.container_id[: SHORT_ID_LENGTH if is_truncated else None],
        "Image": abbreviate_digests(container.image),
        "Labels": ",".join(f"{name}={value}" for name, value in _list_labels(container)),
        "LocalVolumes": str(sum(mount.kind.name == "VOLUME" for mount in mounts)),
        "Mounts": ",".join(filter(None, sources)),
        "Name": container.name,
        "Names": container.name,
        "Networks": ",".join(f"{project}_{item.network}" for item in spec.task.networks),
        "Ports": ", ".join(map(format_publisher, publishers)),
        "Project": project,
        "Publishers": publishers,
        "RunningFor": f"{format_duration(now_s - created_unix_s)} ago",
        "Service": container.service,
        "Size": "0B",
        "State": container.state,
        "Status": _describe_status(container, now_s),
    }


def _list_labels(container: Container) -> list[tuple[str, str]]:
    """Return its labels, with those by which scripts tell Compose's containers apart."""
    own = {
        "container-number": str(container.number),
        "oneoff": str(container.is_one_off),
        "project": container.record.project,
        "service": container.service,
    }
    labels = container.record.spec.task.container.labels
    return [*labels, *((f"com.docker.compose.{key}", value) for key, value in own.items())]


def shorten_fields(command: str, sources: Iterable[str]) -> tuple[str, list[str]]:
    """Return a command and the sources of mounts as `ps` has them without `--no-trunc`."""
    shortened = [_shorten(source, _MOUNT_LENGTH_MAX) for source in sources]
    return _shorten(command, _COMMAND_LENGTH_MAX), shortened


def _shorten(text: str, length_max: int) -> str:
    return text if len(text) <= length_max else f"{text[: length_max - 1]}…"


def list_publishers(spec: ServiceSpec) -> list[Row]:
    """Return the published ports, after the single ports that the file only exposes."""
    published: list[Row] = [
        {
            "URL": port.host_ip or "0.0.0.0",  # noqa: S104 - printed, not bound
            "TargetPort": port.target + offset,
            "PublishedPort": port.published + offset,
            "Protocol": port.protocol.name.lower(),
        }
        for port in spec.ports
        for offset in range(port.count)
    ]
    taken = {(str(port["TargetPort"]), port["Protocol"]) for port in published}
    parts = (text.partition("/") for text in spec.task.expose)
    exposed = {(number, protocol or "tcp") for number, _, protocol in parts if number.isdecimal()}
    return [
        {"URL": "", "TargetPort": int(number), "PublishedPort": 0, "Protocol": protocol}
        for number, protocol in sorted(exposed - taken)
    ] + published


def format_publisher(port: Mapping[str, str]) -> str:
    """Return a port as the table has it."""
    if not port["URL"]:
        return f"{port['TargetPort']}/{port['Protocol']}"
    host = f"[{port['URL']}]" if ":" in port["URL"] else port["URL"]
    return f"{host}:{port['PublishedPort']}->{port['TargetPort']}/{port['Protocol']}"


def _find_exit_code(container: Container) -> int:
    task = container.task
    if container.state not in ("exited", "restarting"):
        return 0
    result = task and (task.job_result or task.observed)
    return STOPPED_EXIT_CODE if not result or result.exit_code is None else result.exit_code


def _find_health(container: Container) -> str:
    report = container.task.observed if container.task else None
    # A node also reports a missing port as health, although Docker has no check.
    if container.state != "running" or report is None or report.awaits_ports:
        return ""
    return "" if report.health.name == "NONE" else report.health.name.lower()


def _describe_status(container: Container, now_s: float) -> str:
    task, since_unix_s = container.task, container.record.created_unix_s
    if container.state in _UP_STATES:
        health = _find_health(container).replace("starting", "health: starting")
        health = "Paused" if container.state == "paused" else health
        return f"Up {format_duration(now_s - container.started_unix_s)}{health and f' ({health})'}"
    if container.state not in ("exited", "restarting"):
        return container.state.capitalize()
    if task and task.job_result:
        since_unix_s = task.job_result.ended_unix_s or since_unix_s
    elif task and task.observed:
        since_unix_s = task.observed.since_unix_s
    ago = format_duration(now_s - since_unix_s)
    return f"{container.state.capitalize()} ({_find_exit_code(container)}) {ago} ago"
