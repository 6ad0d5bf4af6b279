"""Canonical projects for tests of what becomes of them, without files."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from dray.compose.project import ConversionResult, to_project
from dray.compose.types import KeyPath, Position
from dray.model import ServiceSpec

__all__ = ["View", "a_config", "project_of", "service_of"]


class _AnyContent(dict[KeyPath, bytes]):
    """Content for every path: as if each file could be read."""

    def get(self, key: object, default: object = None) -> bytes:
        """Return the same content for every path."""
        return b"content"


@dataclass(frozen=True)
class View:
    """A canonical project with no files behind it."""

    config: Mapping[str, object]
    contents: Mapping[KeyPath, bytes] = field(default_factory=_AnyContent)
    environments: Mapping[str, Mapping[str, str | None]] = field(default_factory=dict)
    skipped_contents: frozenset[KeyPath] = frozenset()
    read_failures: Mapping[KeyPath, tuple[str, str]] = field(default_factory=dict)

    def position_of(self, path: KeyPath) -> Position | None:
        """Return no position: nothing comes from a file."""
        return None


def a_config(service: Mapping[str, object], **top: object) -> dict[str, object]:
    """Return a canonical project `shop` with one service, `web`."""
    web = {"image": "nginx", "command": None, "entrypoint": None, **service}
    return {"name": "shop", "services": {"web": web}, "networks": {}, **top}


def project_of(
    config: Mapping[str, object],
    *,
    allow_ignored: bool = False,
    contents: Mapping[KeyPath, bytes] | None = None,
    environments: Mapping[str, Mapping[str, str | None]] | None = None,
) -> ConversionResult:
    """Convert a canonical project."""
    view = View(
        config,
        _AnyContent() if contents is None else contents,
        environments or {},
    )
    return to_project(view, allow_ignored=allow_ignored)


def service_of(service: Mapping[str, object], **top: object) -> ServiceSpec:
    """Return the spec of one service, which must be taken whole."""
    result = project_of(a_config(service, **top))
    found = [*result.load_errors, *result.deploy_errors, *result.unsupported_keys]
    assert not found, [str(each) for each in found]
    return result.project.services[0]
