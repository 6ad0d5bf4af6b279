"""Serialises a canonical config as YAML that Compose parses back to the same values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import yaml

from dray.compose.canonical.shape import yaml_view
from dray.compose.parse.scalars import parse_plain_scalar
from dray.utils.terminal_text import has_controls

_BaseDumper: Any = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
_LINE_WIDTH_MAX = 4096  # characters: no value is folded


class _ComposeDumper(_BaseDumper):  # type: ignore[misc]
    """A dumper that also quotes strings that Compose would read as another type."""

    def ignore_aliases(self, data: object) -> bool:
        """Write every value out."""
        return True


def _represent_string(dumper: Any, value: str) -> Any:
    style = None if isinstance(parse_plain_scalar(value), str) else "'"
    if has_controls(value):
        style = '"'  # the only style in which they can be printed as escapes
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=style)


_ComposeDumper.add_representer(str, _represent_string)


def dump_config_yaml(config: Mapping[str, Any], *, escape: bool = True) -> str:
    """Return a config as YAML.

    Args:
        config: A canonical config.
        escape: Whether dollar signs are doubled, so that nothing is replaced when it is read.
    """
    view = yaml_view(config)
    output = escape_dollars(view) if escape else view
    text: str = yaml.dump(
        output, Dumper=_ComposeDumper, sort_keys=False, allow_unicode=True, width=_LINE_WIDTH_MAX
    )
    return text


def escape_dollars(value: Any) -> Any:
    """Return a copy of a config in which the dollar signs of all values are doubled."""
    if isinstance(value, str):
        return value.replace("$", "$$")
    if isinstance(value, Mapping):
        return {key: escape_dollars(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [escape_dollars(inner) for inner in value]
    return value
