"""Converts the top-level `volumes`, `configs` and `secrets` of a project to the model."""

from __future__ import annotations

from typing import Final

from dray.compose.project.networks import is_external
from dray.compose.project.reader import ConfigCursor
from dray.model import ConfigSpec, SecretSpec, VolumeSpec

__all__ = ["FILE_BYTES_MAX", "config", "is_left_out", "secret", "volume"]

FILE_BYTES_MAX: Final = 500_000  # of a config or secret: what a cluster takes
_SOURCES: Final = ("file", "environment", "content")


def volume(key: str, place: ConfigCursor, project: str) -> VolumeSpec:
    """Return one named volume of the project."""
    return VolumeSpec(
        key=key,
        name=place.at("name").text() or f"{project}_{key}",
        external=is_external(place),
        driver=place.at("driver").text(),
        driver_opts=place.at("driver_opts").pairs(),
        labels=place.at("labels").pairs(),
    )


def is_left_out(place: ConfigCursor) -> bool:
    """Return whether an unused config or secret has no content, and record a warning if so.

    Its service may be in an inactive profile, whose files need not exist.
    """
    sources = [key for key in _SOURCES if place.at(key).is_given]
    is_there = place.sheet.view.contents.get(place.path) is not None or "content" in sources
    if not sources or is_there or is_external(place):
        return False
    place.mark()
    place.at(sources[0]).ignore(f"no service uses it, and {_describe_missing(place, sources)[0]}")
    return True


def config(key: str, place: ConfigCursor, project: str) -> ConfigSpec:
    """Return one config of the project with its content."""
    return ConfigSpec(
        key=key,
        name=place.at("name").text() or f"{project}_{key}",
        external=is_external(place),
        content=_content("config", place),
        labels=place.at("labels").pairs(),
        template_driver=_template_driver(place.at("template_driver")),
    )


def secret(key: str, place: ConfigCursor, project: str) -> SecretSpec:
    """Return one secret of the project with its content."""
    return SecretSpec(
        key=key,
        name=place.at("name").text() or f"{project}_{key}",
        external=is_external(place),
        content=_content("secret", place),
        labels=place.at("labels").pairs(),
        driver=place.at("driver").text(),
        driver_opts=place.at("driver_opts").pairs(),
        template_driver=_template_driver(place.at("template_driver")),
    )


def _content(what: str, place: ConfigCursor) -> bytes:
    """Return the content that the loader has read; what it could not read is a fault."""
    sources = [key for key in _SOURCES if place.at(key).is_given]
    for key in _SOURCES:
        place.at(key).text()
    if is_external(place) or (what == "secret" and place.at("driver").is_given):
        return b""
    content = place.sheet.view.contents.get(place.path)
    if content is None:
        content = _inline_content(place.at("content"))
    if content is None:
        place.at(*sources[:1]).fault(*_describe_missing(place, sources))
        return b""
    if len(content) > FILE_BYTES_MAX:
        place.fault(f"the {what} has {len(content)} bytes; the limit is {FILE_BYTES_MAX}")
        return b""
    return content


def _inline_content(place: ConfigCursor) -> bytes | None:
    return place.text().encode() if place.is_given else None


def _describe_missing(place: ConfigCursor, sources: list[str]) -> tuple[str, str]:
    if not sources:
        return "has no content", "add file:, environment: or content:, or external: true"
    named = place.at(sources[0]).text()
    if sources[0] == "environment":
        return f"the variable {named} is not set", f"set {named} in the environment of dray"
    return f"there is no file {named}", "create it, or name another one"


def _template_driver(place: ConfigCursor) -> str:
    text = place.text()
    if text not in ("", "golang"):
        place.fault(f"{text!r} is not a template driver", "write golang")
    return text
