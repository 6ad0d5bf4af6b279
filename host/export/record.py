"""Stores what `dray export compose` cannot learn from Docker after the node has left."""

from __future__ import annotations

import contextlib
import filecmp
import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path

from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition
from dray.host.export.core import LeftVolume
from dray.host.layout import HostLayout
from dray.node.volumes.pool.host_records import DIRECTORIES_DIRECTORY, read_records
from dray.utils.atomic_files import write_file


@dataclass(slots=True)
class DepartureRecord:
    """The state of the projects of the last node on this host.

    Attributes:
        current_nodes: The other nodes that had the current data, by project and source.
        exported_paths: Where the data of a volume was put, by its name. Compose may have written
            there since, so it is not put there again.
        bind_paths: The paths of this host that services wrote to without a volume.
        hostnames: The containers' host names that are not the default, by project and service.
        saved_secrets: The names of the secrets' files that this node has left.
    """

    node_id: str = ""
    current_nodes: dict[str, dict[str, str]] = field(default_factory=dict)
    exported_paths: dict[str, str] = field(default_factory=dict)
    bind_paths: list[str] = field(default_factory=list)
    hostnames: dict[str, dict[str, str]] = field(default_factory=dict)
    saved_secrets: list[str] = field(default_factory=list)


def read_record(layout: HostLayout) -> DepartureRecord:
    """Return the record, or an empty one; blocks."""
    path = _locate_record(layout)
    try:
        stored = json.loads(path.read_bytes())
        names = {item.name for item in fields(DepartureRecord)}
        return DepartureRecord(**{name: stored[name] for name in names & stored.keys()})
    except FileNotFoundError:
        return DepartureRecord()
    except (ValueError, AttributeError) as error:
        raise FailedPrecondition(f"{path} is damaged", hint="delete it") from error


def write_record(layout: HostLayout, record: DepartureRecord) -> None:
    """Store the record; an empty one leaves no file on the host. Blocks."""
    if record != DepartureRecord(record.node_id):
        write_file(_locate_record(layout), json.dumps(asdict(record)).encode())
    else:
        _locate_record(layout).unlink(missing_ok=True)


def add_retired_paths(record: DepartureRecord, data_directory: Path) -> None:
    """Add the local paths whose data the node itself knows to be elsewhere; blocks."""
    for path in read_records(data_directory / DIRECTORIES_DIRECTORY, get_logger("leave")).values():
        if path.is_retired:
            record.current_nodes.setdefault(path.project, {}).setdefault(path.key, "another node")


def record_returned_files(
    layout: HostLayout, volumes: Iterable[LeftVolume], paths: Mapping[str, str]
) -> None:
    """Record as exported the server's files, by volume, that have their data again; blocks."""
    record = read_record(layout)
    for volume in volumes:
        path = paths.get(volume.name)
        with contextlib.suppress(FileNotFoundError):
            if path and filecmp.cmp(volume.data_path, path, shallow=False):
                record.exported_paths[volume.name] = path
    write_record(layout, record)


def _locate_record(layout: HostLayout) -> Path:
    return layout.data_directory.with_name("dray-volumes.json")
