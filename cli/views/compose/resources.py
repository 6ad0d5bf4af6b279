"""Formats the images, projects, volumes, processes and usage that `dray compose` lists."""

from __future__ import annotations

import datetime
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from dray.cli.views.compose.containers import SHORT_ID_LENGTH, Container
from dray.cli.views.compose.formats import Row, align_columns, format_duration, format_size
from dray.images import full_name
from dray.views import SlotState

if TYPE_CHECKING:
    from dray.model import TaskUsage
    from dray.views import Project, Service, StoredImage, StoredVolume

STATS_TABLE: Final = (
    "{{.ID}}\t{{.Name}}\t{{.CPUPerc}}\t{{.MemUsage}}\t{{.MemPerc}}\t{{.NetIO}}\t{{.BlockIO}}\t"
    "{{.PIDs}}"
)
STATS_HEADINGS: Final = {
    "BlockIO": "BLOCK I/O",
    "CPUPerc": "CPU %",
    "Container": "CONTAINER",
    "ID": "CONTAINER ID",
    "MemPerc": "MEM %",
    "MemUsage": "MEM USAGE / LIMIT",
    "Name": "NAME",
    "NetIO": "NET I/O",
    "PIDs": "PIDS",
}
ALL_STATS_HEADINGS: Final = {"Project": "PROJECT"} | {
    key: STATS_HEADINGS[key]
    for key in ("Name", "CPUPerc", "MemUsage", "MemPerc", "NetIO", "BlockIO", "PIDs")
}
PROJECT_STATS_HEADINGS: Final = {
    "Project": "PROJECT",
    "Containers": "CONTAINERS",
    "CPUPerc": "CPU %",
    "MemUsage": "MEM USAGE",
    "NetIO": "NET I/O",
    "BlockIO": "BLOCK I/O",
    "PIDs": "PIDS",
}
VOLUMES_TABLE: Final = "{{.Driver}}\t{{.Name}}"
_UNKNOWN_VOLUME_FIELDS: Final = ("Availability", "Group", "Links", "Mountpoint", "Size", "Status")
VOLUMES_HEADINGS: Final = {
    **{key: key.upper() for key in (*_UNKNOWN_VOLUME_FIELDS, "Driver", "Labels", "Scope")},
    "Name": "VOLUME NAME",
}
_IMAGE_HEADINGS: Final = (
    "CONTAINER",
    "REPOSITORY",
    "TAG",
    "PLATFORM",
    "IMAGE ID",
    "SIZE",
    "CREATED",
)
_WIDE_COLUMN_MIN: Final = 20  # in the tables that Compose formats itself, without Docker's code
_DOCKER_STATE_BY_SLOT_STATE: Final = {
    SlotState.PENDING: "created",
    SlotState.STARTING: "created",
    SlotState.FAILED: "exited",
    SlotState.COMPLETED: "exited",
    SlotState.UNKNOWN: "unknown",
}


def find_image(container: Container, images: Iterable[StoredImage]) -> StoredImage | None:
    """Return the image of a container among those of its node."""
    report = container.task.observed if container.task else None
    names = set(map(full_name, container.record.local_image_names))
    digest = report.image_digest if report else ""

    def rank(image: StoredImage) -> tuple[bool, bool]:
        # A tag may have moved since the container was created.
        digests = {image.image_id, *(name.rpartition("@")[2] for name in image.digests)}
        return digest in digests, not names.isdisjoint(map(full_name, image.tags + image.digests))

    return max((image for image in images if any(rank(image))), key=rank, default=None)


def build_image_row(container: Container, image: StoredImage, platform: str) -> Row:
    """Return the fields of `docker compose images`."""
    reference = full_name(container.image.partition("@")[0])
    repository, _, tag = reference.rpartition(":")
    created = datetime.datetime.fromtimestamp(image.created_unix_s, datetime.UTC)
    return {
        "ID": image.image_id,
        "ContainerName": container.name,
        "Repository": repository,
        "Tag": tag,
        "Platform": platform,
        "Size": image.size_bytes,
        "Created": created.isoformat().replace("+00:00", "Z"),
    }


def tabulate_images(rows: Iterable[Row], now_s: float) -> list[str]:
    """Return the table of `docker compose images`."""
    cells = [
        (
            *(row[key] for key in ("ContainerName", "Repository", "Tag", "Platform")),
            row["ID"].rpartition(":")[2][:SHORT_ID_LENGTH],
            format_size(row["Size"]),
            _format_age(row["Created"], now_s),
        )
        for row in rows
    ]
    return align_columns([_IMAGE_HEADINGS, *cells], width_min=_WIDE_COLUMN_MIN)


def _format_age(created: str, now_s: float) -> str:
    return f"{format_duration(now_s - datetime.datetime.fromisoformat(created).timestamp())} ago"


def build_project_rows(
    projects: Iterable[Project], services: Iterable[Service], *, with_stopped: bool
) -> list[Row]:
    """Return the fields of `docker compose ls` for the projects that have containers."""
    counts: dict[str, Counter[str]] = {}
    for service in services:
        states = counts.setdefault(service.record.project, Counter())
        states["exited"] += 0 if service.slots else service.record.stopped_replicas
        for slots in service.slots if service.record.spec.dray.run is None else ():
            state = _DOCKER_STATE_BY_SLOT_STATE.get(slots.state, "running")
            states[state] += slots.count - slots.crash_looping
            states["restarting"] += slots.crash_looping
    rows: list[Row] = []
    for project in projects:
        shown = [
            f"{state}({count})"
            for state, count in sorted(counts.get(project.name, Counter()).items())
            if count and (with_stopped or state not in ("created", "exited"))
        ]
        files = ",".join(project.source.files) if project.source else ""
        if shown:
            rows.append(
                {"Name": project.name, "Status": ", ".join(shown), "ConfigFiles": files or "N/A"}
            )
    return rows


def tabulate_projects(rows: Iterable[Row]) -> list[str]:
    """Return the table of `docker compose ls`."""
    cells = [("NAME", "STATUS", "CONFIG FILES"), *(tuple(row.values()) for row in rows)]
    return align_columns(cells, width_min=_WIDE_COLUMN_MIN)


def build_volume_row(volume: StoredVolume) -> Row:
    """Return the fields of `docker compose volumes`."""
    labels = f"com.docker.compose.project={volume.project},com.docker.compose.volume={volume.key}"
    known = {"Driver": volume.driver, "Labels": labels, "Name": volume.name, "Scope": "local"}
    return dict.fromkeys(_UNKNOWN_VOLUME_FIELDS, "N/A") | known


def build_stats_row(container: Container, node_memory_bytes: int, *, is_truncated: bool) -> Row:
    """Return the fields of `docker compose stats`; those that are not measured yet are "--"."""
    row = dict.fromkeys(STATS_HEADINGS, "--") | {
        "Container": container.container_id,
        "ID": container.container_id[: SHORT_ID_LENGTH if is_truncated else None],
        "Name": container.name,
    }
    if container.task is None or (usage := container.task.usage) is None:
        return row
    limit_bytes = container.record.spec.task.container.limits.memory_bytes or node_memory_bytes
    sizes = (format_size(size, is_binary=True) for size in (usage.memory_bytes, limit_bytes))
    return (
        row
        | _sum_usage([usage])
        | {
            "MemPerc": f"{100 * usage.memory_bytes / limit_bytes:.2f}%" if limit_bytes else "--",
            "MemUsage": " / ".join(sizes),
            "PIDs": str(usage.pids),
        }
    )


def add_projects(containers: Sequence[Container], rows: Sequence[Row]) -> list[Row]:
    """Return the rows of `stats --all-projects`, from each container's row of `stats`."""
    extended = [
        {**row, "Project": item.record.project, "PIDs": _sum_usage(_list_usages([item]))["PIDs"]}
        for item, row in zip(containers, rows, strict=True)
    ]
    extended.sort(key=itemgetter("Project", "Name"))
    return [{key: row[key] for key in ALL_STATS_HEADINGS} for row in extended]


def sum_project_stats(containers: Sequence[Container]) -> list[Row]:
    """Return the rows of `stats --aggregate`."""
    by_project: dict[str, list[Container]] = {}
    for container in containers:
        by_project.setdefault(container.record.project, []).append(container)
    return [
        {"Project": project, "Containers": len(members), **_sum_usage(_list_usages(members))}
        for project, members in sorted(by_project.items())
    ]


def _list_usages(containers: Sequence[Container]) -> list[TaskUsage]:
    return [item.task.usage for item in containers if item.task and item.task.usage]


def _sum_usage(usages: Sequence[TaskUsage]) -> dict[str, Any]:
    net = sum(u.network_rx_bytes for u in usages), sum(u.network_tx_bytes for u in usages)
    block = sum(u.block_read_bytes for u in usages), sum(u.block_write_bytes for u in usages)
    return {
        "CPUPerc": f"{sum(usage.cpu_millis for usage in usages) / 10:.2f}%",
        "MemUsage": format_size(sum(usage.memory_bytes for usage in usages), is_binary=True),
        "NetIO": " / ".join(map(format_size, net)),
        "BlockIO": " / ".join(map(format_size, block)),
        "PIDs": sum(usage.pids for usage in usages),
    }


def tabulate_processes(listings: Sequence[tuple[Container, Mapping[str, Any]]]) -> list[str]:
    """Return the table of `docker compose top`, from Docker's `Titles` and `Processes`."""
    rows = [
        {"SERVICE": container.service, "#": str(container.number)}
        | dict(zip(listing["Titles"], process, strict=False))
        for container, listing in listings
        for process in listing["Processes"]
    ]
    titles = sorted(dict.fromkeys(key for row in rows for key in row), key="CMD".__eq__)
    cells = [[row.get(title, "-") for title in titles] for row in rows]
    return align_columns([titles, *cells], width_min=4, gap=2) if rows else []
