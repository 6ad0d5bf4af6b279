"""Converts the top-level `volumes`, `configs` and `secrets` of a project to the model."""

from __future__ import annotations

from typing import Final

from dray.compose.project.networks import is_external
from dray.compose.project.reader import ConfigCursor
from dray.model import ConfigSpec, SecretSpec, VolumeSpec

__all__ = ["FILE_BYTES_MAX", "config", "is_left_out", "secret", "volume"]

FILE_BYTES_MAX: Final = 500_000  # of a config or secret: what a cluster takes
_CONTENT_SOURCE_KEYS: Final = ("file", "environment", "content")


def volume(key: str, cursor: ConfigCursor, project: str) -> VolumeSpec:
    """Return one named volume of the project."""
    return VolumeSpec(
        key=key,
        name=cursor.at("name").text() or f"{project}_{key}",
        external=is_external(cursor),
        driver=cursor.at("driver").text(),
        driver_opts=cursor.at("driver_opts").pairs(),
        labels=cursor.at("labels").pairs(),
    )


def is_left_out(cursor: ConfigCursor) -> bool:
    """Return whether an unused config or secret has no content, and record a warning if so.

    Its service may be in an inactive profile, whose files need not exist.
    """
    sources = [key for key in _CONTENT_SOURCE_KEYS if cursor.at(key).is_given]
    has_content = cursor.sheet.view.contents.get(cursor.path) is not None or "content" in sources
    if not sources or has_content or is_external(cursor):
        return False
    cursor.mark()
    cursor.at(sources[0]).ignore(
        f"no service uses it, and {_describe_missing_content(cursor, sources)[0]}"
    )
    return True


def config(key: str, cursor: ConfigCursor, project: str) -> ConfigSpec:
    """Return one config of the project with its content."""
    return ConfigSpec(
        key=key,
        name=cursor.at("name").text() or f"{project}_{key}",
        external=is_external(cursor),
        content=_load_content("config", cursor),
        labels=cursor.at("labels").pairs(),
        template_driver=_parse_template_driver(cursor.at("template_driver")),
    )


def secret(key: str, cursor: ConfigCursor, project: str) -> SecretSpec:
    """Return one secret of the project with its content."""
    return SecretSpec(
        key=key,
        name=cursor.at("name").text() or f"{project}_{key}",
        external=is_external(cursor),
        content=_load_content("secret", cursor),
        labels=cursor.at("labels").pairs(),
        driver=cursor.at("driver").text(),
        driver_opts=cursor.at("driver_opts").pairs(),
        template_driver=_parse_template_driver(cursor.at("template_driver")),
    )


def _load_content(kind: str, cursor: ConfigCursor) -> bytes:
    """Return the content that the loader has read; what it could not read is a fault."""
    sources = [key for key in _CONTENT_SOURCE_KEYS if cursor.at(key).is_given]
    for key in _CONTENT_SOURCE_KEYS:
        cursor.at(key).text()
    if is_external(cursor) or (kind == "secret" and cursor.at("driver").is_given):
        return b""
    content = cursor.sheet.view.contents.get(cursor.path)
    if content is None:
        content = _inline_content(cursor.at("content"))
    if content is None:
        cursor.at(*sources[:1]).fault(*_describe_missing_content(cursor, sources))
        return b""
    if len(content) > FILE_BYTES_MAX:
        cursor.fault(f"the {kind} has {len(content)} bytes; the limit is {FILE_BYTES_MAX}")
        return b""
    return content


def _inline_content(cursor: ConfigCursor) -> bytes | None:
    return cursor.text().encode() if cursor.is_given else None


def _describe_missing_content(cursor: ConfigCursor, sources: list[str]) -> tuple[str, str]:
    if not sources:
        return "has no content", "add file:, environment: or content:, or external: true"
    source = cursor.at(sources[0]).text()
    if sources[0] == "environment":
        return f"the variable {source} is not set", f"export {source}, or add it to .env"
    return f"there is no file {source}", "create it, or fix the path"


def _parse_template_driver(cursor: ConfigCursor) -> str:
    text = cursor.text()
    if text not in ("", "golang"):
        cursor.fault(f"{text!r} is not a template driver", "write golang")
    return text
