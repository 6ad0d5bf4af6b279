"""What a release reads in what was stored, as plain values that can be kept and compared."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import enum
import json
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from dray.cli.base.settings import CliSettings
from dray.cluster.directories import parse_manifest
from dray.daemon.log import get_logger
from dray.model import StoreRevision
from dray.node.agent.disk import disk_format as stored
from dray.node.fence.files import read_state
from dray.node.runtime.docker.core.answers import container_from_inspect
from dray.node.settings import NodeSettings
from dray.node.volumes.pool.pool import POOL_DIRECTORY, Pool
from dray.node.volumes.pool.records import read_owner
from dray.node.volumes.pool.snapshots import Snapshots
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.store.core.codec import decode
from dray.scheduler.store.interface import Item

_FILES = {
    "identity.json": stored.unpack_identity,
    "config.json": stored.unpack_config,
    "network.json": stored.unpack_network,
    "assignment.json": stored.unpack_assignment,
    "tasks.json": stored.unpack_tasks,
}
_RETIRED_FIELDS = (".replication.is_held",)  # it repeated `operation.is_holding`


def read(kept: Mapping[str, Any]) -> dict[str, Any]:
    """Return what everything in a `stored.json` says, by where it was."""
    found: dict[str, Any] = {}
    for key64, value64 in kept["store"]:
        key = base64.b64decode(key64).decode()
        item = Item(key, base64.b64decode(value64), StoreRevision(5), StoreRevision(2))
        decoded = decode(item)
        found[key] = None if decoded is None else plain(decoded[1])
    for index, node in enumerate(kept["nodes"], start=1):
        for name, text in node["files"].items():
            if name in _FILES:
                found[f"host{index}/{name}"] = plain(_FILES[name](text.encode()))
            elif "/manifests/" in name:
                found[f"host{index}/{name}"] = plain(parse_manifest(text.encode()))
        for name, value in _read_volume_files(node["files"]).items():
            found[f"host{index}/{name}"] = plain(value)
        for number, answer in enumerate(node["containers"], start=1):
            found[f"host{index}/container{number}"] = _read_container(answer)
    return found


def read_settings(root: Path) -> dict[str, Any]:
    """Return what the files of an unpacked `host.tar.gz` set; defaults may change."""
    found: dict[str, Any] = {}
    for kind in (NodeSettings, SchedulerSettings):
        settings = kind.load([], {}, default_file=root / f"settings/{kind.program}.toml")
        given = [setting.name for setting in settings.describe() if setting.source != "default"]
        found[kind.program] = {name: plain(getattr(settings, name)) for name in given}
    config = root / "config"
    for name, environment in (
        ("with context", {"XDG_CONFIG_HOME": str(config)}),
        ("without context", {"HOME": str(root), "DRAY_CONFIG": str(config / "dray/cli.toml")}),
    ):
        client = plain(CliSettings.load({}, environment))
        del client["environment"]
        found[f"client {name}"] = client
    return json.loads(json.dumps(found, default=lambda path: str(path).removeprefix(str(root))))


def _read_container(answer: Mapping[str, Any]) -> dict[str, Any]:
    """Read a container; earlier releases described its `damage` in two fields."""
    container = container_from_inspect(answer)
    return {**plain(container), "is_dead": bool(container.damage), "parse_error": container.damage}


def _read_volume_files(files: Mapping[str, str]) -> dict[str, Any]:
    """Read a node's leases and pool records from a directory, so that their paths count too."""
    with tempfile.TemporaryDirectory() as scratch:
        data_dir = Path(scratch)
        for name, text in files.items():
            (data_dir / name).parent.mkdir(parents=True, exist_ok=True)
            (data_dir / name).write_text(text)
        values: dict[str, Any] = {"leases": read_state(data_dir)}
        pool = Pool(data_dir / POOL_DIRECTORY, None, None, get_logger("pool"))
        for owner in data_dir.glob("pool/mount/owners/*"):
            pool.get_subvolume(owner.name).mkdir(parents=True)
            values[f"owners/{owner.name}"] = read_owner(pool, owner.name)
        for volume in data_dir.glob("pool/mount/snapshots/*"):
            records = asyncio.run(Snapshots(pool).read_records(volume.name))
            values[f"snapshots/{volume.name}"] = records
        return values


def plain(value: Any) -> Any:
    """Return a value of the model as JSON has it."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = dataclasses.fields(value)
        return {each.name: plain(getattr(value, each.name)) for each in fields}
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, Mapping):
        return {str(plain(key)): plain(each) for key, each in value.items()}
    if isinstance(value, frozenset | set):
        return sorted((plain(each) for each in value), key=repr)
    if isinstance(value, tuple | list):
        return [plain(each) for each in value]
    return value


def changed(then: Any, now: Any, at: str) -> Iterator[str]:
    """Yield what is read otherwise now than then; what is new beside it does not count."""
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            if f"{at}.{name}".endswith(_RETIRED_FIELDS):
                continue
            yield from changed(value, now.get(name, "nothing"), f"{at}.{name}")
    elif isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        for number, (one, other) in enumerate(zip(then, now, strict=True)):
            yield from changed(one, other, f"{at}[{number}]")
    elif then != now:
        yield f"{at} was {then!r} and is {now!r}"
