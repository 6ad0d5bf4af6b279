"""Lists the fields of a spec whose values are confidential, and hides them.

Compose interpolates variables into any text. So besides `environment`, these are the free-text
fields that usually carry credentials. Names stay visible, and so does an empty value.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Any, Final

from dray.model import EnvVar, Hook
from dray.utils.secret_text import HIDDEN

_PROGRAM_CHARS_MAX: Final = 100  # leaves space in a reason for the output

CONFIDENTIAL_FIELDS: Final[Mapping[str, tuple[str, ...]]] = {
    "ComposeProcess": ("environment", "entrypoint", "command"),
    "ContainerSpec": ("environment", "entrypoint", "command", "labels", "annotations"),
    "Healthcheck": ("command",),
    "Hook": ("environment", "command"),
    "IngressRoute": ("users",),  # a hash can be cracked offline
    "Logging": ("options",),
    "PrometheusTarget": ("url",),
    "QueueTarget": ("command",),
    "SecretSpec": ("driver_opts",),
    "ServiceSpec": ("labels",),
    "SetOptions": ("primary_command",),
    "VolumeSpec": ("driver_opts",),
}
"""By the name of a message, which is also that of its class in the model."""


def is_confidential(record: object, field: str) -> bool:
    """Return whether a field of a model's object is confidential."""
    return field in CONFIDENTIAL_FIELDS.get(type(record).__name__, ())


def describe_hook(hook: Hook) -> str:
    """Return a hook's program, for messages that viewers read too."""
    program, *arguments = re.split(r"[\s=]", " ".join(hook.command), maxsplit=1)
    return program[:_PROGRAM_CHARS_MAX] + " …" * bool(arguments)


def hide_confidential(value: Any) -> Any:
    """Return a spec, or a part of one, without the confidential values in it."""
    if isinstance(value, tuple):
        items = tuple(map(hide_confidential, value))
        return value if items == value else items
    if not dataclasses.is_dataclass(value) or isinstance(value, type):
        return value
    changes = {}
    for field in dataclasses.fields(value):
        old = getattr(value, field.name)
        new = _hide(old) if is_confidential(value, field.name) else hide_confidential(old)
        if new is not old:
            changes[field.name] = new
    return dataclasses.replace(value, **changes) if changes else value


def _hide(value: Any) -> Any:
    """Hide a text, all words of a command, or the values of variables or of a map."""
    match value:
        case str():
            return value and HIDDEN
        case (str(), *_):
            return (HIDDEN,)
        case (EnvVar(), *_):
            return tuple(EnvVar(item.name, _hide(item.value)) for item in value)
        case (_, *_):
            return tuple((key, _hide(text)) for key, text in value)
        case _:
            return value
