"""Tables of docs/reference/settings.md: every setting of the daemons and of the command line."""

from __future__ import annotations

import inspect
import re
from collections.abc import Collection
from typing import Final

from dray.cli.base.settings import CliSettings
from dray.contexts.settings import _CONFIG_FILE_KEYS, _ENV_VARIABLE_BY_SETTING, ConnectionSettings
from dray.daemon.settings import DaemonSettings
from dray.node.settings import NodeSettings
from dray.scheduler.settings import SchedulerSettings
from tests.tools.manual.markdown import table

# Settings without a default, so that the others can be read.
_REQUIRED: Final = {
    SchedulerSettings: "--etcd=http://192.0.2.1:2379 --listen=192.0.2.1:7400"
    " --advertise=192.0.2.1:7400",
    NodeSettings: "--scheduler=192.0.2.1:7400 --name=n1 --advertise=192.0.2.1",
}
_DAEMON_HEAD: Final = ("flag", "variable", "default", "meaning")
_COMMAND_FLAGS: Final = {
    "context": "--context",
    "host": "--host",
    "insecure": "--insecure",
    "format": "--format",
}
_COMMAND_FIELDS: Final = {"host": "hosts", "format": "output_format"}


def of_scheduler() -> str:
    """Return the settings of `dray scheduler run`."""
    return table(_DAEMON_HEAD, _list_rows(SchedulerSettings))


def of_node() -> str:
    """Return the settings of `dray node run`, except those that the scheduler has too."""
    return table(_DAEMON_HEAD, _list_rows(NodeSettings, omitted=DaemonSettings.list_settings()))


def of_command() -> str:
    """Return the settings of every other command."""
    texts = dict(
        re.findall(
            r"^ +(\w+): (.+(?:\n {8,}.+)*)",
            "\n".join(inspect.getdoc(kind) or "" for kind in (ConnectionSettings, CliSettings)),
            re.M,
        )
    )
    lines = [
        (
            f"`{_COMMAND_FLAGS[name]}`" if name in _COMMAND_FLAGS else "",
            f"`{variable}`",
            f"`{name}`" if name in _CONFIG_FILE_KEYS else "",
            texts[_COMMAND_FIELDS.get(name, name)],
        )
        for name, variable in _ENV_VARIABLE_BY_SETTING.items()
    ]
    return table(("flag", "variable", "in the file", "meaning"), lines)


def _list_rows(
    settings: type[DaemonSettings], omitted: Collection[str] = ()
) -> list[tuple[str, ...]]:
    lines = []
    for each in settings.load(_REQUIRED[settings].split(), {}).describe():
        if each.name in omitted:
            continue
        is_secret = each.value == "<hidden>"
        value = f"`{each.value}`" if each.value and not is_secret else ""
        lines.append(
            (
                "" if is_secret else f"`{settings.flag_of(each.name)}`",
                f"`{settings.variable_of(each.name)}`",
                value if each.source == "default" else "**required**",
                each.doc,
            )
        )
    return lines
