"""Reads and writes the daemons' settings files, preserving what an administrator has added."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from dray.errors import FailedPrecondition
from dray.host.layout import HostLayout
from dray.utils.atomic_files import write_file
from dray.utils.utf8 import NotUtf8, decode_text

if TYPE_CHECKING:
    from dray.node.settings import NodeSettings
    from dray.scheduler.settings import SchedulerSettings

_FILE_HEADER_TEMPLATE: Final = (
    "# Written by `dray {verb}`; `dray {program} run --help` explains the settings.\n"
)
# Settings of external-etcd clusters that a cluster created by `dray init` must not have.
_LEGACY_SETTINGS_BY_DAEMON: Final = {
    "node": frozenset({"insecure"}),
    "scheduler": frozenset(
        {"insecure", "tls_cert", "tls_key", "tls_ca", "etcd_user", "etcd_password"}
    ),
}


def write_daemon_settings(
    layout: HostLayout, program: str, command_name: str, settings: Mapping[str, Any]
) -> bool:
    """Write a daemon's settings file; return whether a running daemon needs a restart.

    Args:
        program: "node" or "scheduler".
        command_name: The command that writes them.
        settings: Those that it sets; others that are in the file stay.

    Raises:
        FailedPrecondition: The file that is there is no TOML.
        DrayError: The disk is full or broken.
    """
    file = layout.settings_directory / f"{program}.toml"
    old, values = _read_toml(file)
    kept = {
        name: _flatten_label_table(value)
        for name, value in values.items()
        if name not in settings and name not in _LEGACY_SETTINGS_BY_DAEMON[program]
    }
    # Strings and lists have the same syntax in TOML and JSON.
    lines = [f"{name} = {json.dumps(value)}\n" for name, value in {**settings, **kept}.items()]
    text = _FILE_HEADER_TEMPLATE.format(verb=command_name, program=program) + "".join(lines)
    write_file(file, text.encode(), 0o644)
    return bool(old) and old.splitlines() != text.splitlines()


def remove_overriding_env_vars(layout: HostLayout, program: str, settings: Iterable[str]) -> bool:
    """Remove variables of a daemon's unit that would override settings; return whether any did.

    Args:
        program: "node" or "scheduler".
        settings: Names of the settings.

    Raises:
        DrayError: The disk is full or broken.
    """
    file = layout.settings_directory / f"{program}.env"
    names = {
        f"DRAY_{program}_{name}".upper()
        for name in {*settings, *_LEGACY_SETTINGS_BY_DAEMON[program]}
    }
    lines = _read_text_or_empty(file).splitlines(keepends=True)
    kept = [line for line in lines if line.partition("=")[0].strip() not in names]
    if len(kept) == len(lines):
        return False
    if any(line.strip() for line in kept):
        write_file(file, "".join(kept).encode(), file.stat().st_mode & 0o777)
    else:
        file.unlink()
    return True


def read_node_settings(layout: HostLayout) -> NodeSettings:
    """Return the node daemon's settings. Blocks."""
    from dray.node.settings import NodeSettings

    return NodeSettings.load([], {}, default_file=layout.node_settings_file)


def read_scheduler_settings(layout: HostLayout) -> SchedulerSettings:
    """Return the scheduler's settings. Blocks."""
    from dray.scheduler.settings import SchedulerSettings

    return SchedulerSettings.load([], {}, default_file=layout.scheduler_settings_file)


def _read_text_or_empty(file: Path) -> str:
    try:
        return decode_text(file.read_bytes())
    except FileNotFoundError:
        return ""
    except NotUtf8 as error:
        raise FailedPrecondition(f"{file}: {error}") from None


def _read_toml(file: Path) -> tuple[str, dict[str, Any]]:
    """Return the text and the values of a settings file; nothing without one."""
    text = _read_text_or_empty(file)
    try:
        return text, tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        raise FailedPrecondition(f"{file} is not TOML: {error}", hint="correct it first") from error


def _flatten_label_table(value: Any) -> Any:
    """Return a value in a form that JSON and TOML share; a table of labels becomes a list."""
    if isinstance(value, dict):
        return [f"{name}={text}" for name, text in value.items()]
    return value
