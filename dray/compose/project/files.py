"""Converts the top-level `volumes`, `configs` and `secrets` of a project to the model."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.compose.project.extensions.xdray import convert_shared_with
from dray.compose.project.networks import is_external
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import X_DRAY_KEY
from dray.compose.types import CONFIG_OR_SECRET_BYTES_MAX
from dray.model import ConfigSpec, SecretSpec, VolumeSpec

_CONTENT_SOURCE_KEYS: Final = ("file", "environment", "content")


def convert_volume(key: str, cursor: ConfigCursor, project: str) -> VolumeSpec:
    """Return one named volume of the project."""
    volume = VolumeSpec(
        key=key,
        name=cursor.child("name").as_str() or f"{project}_{key}",
        external=is_external(cursor),
        shared_with=convert_shared_with(cursor),
        driver=cursor.child("driver").as_str(),
        driver_opts=cursor.child("driver_opts").as_string_map(),
        labels=cursor.child("labels").as_string_map(),
    )
    extensions = cursor.child(X_DRAY_KEY)  # `convert_shared_with` has validated its keys
    if not extensions.is_set or extensions.path in cursor.state.error_paths_and_ancestors:
        return volume
    every = extensions.child("every")
    interval_s = every.as_duration_s(volume.replication_interval_s)
    return replace(
        volume,
        copies=extensions.child("copies").as_int(volume.copies),
        has_explicit_single_copy=extensions.child("copies").as_int(0) == 1,
        replication_interval_s=interval_s,
        has_explicit_interval=every.is_set and interval_s == volume.replication_interval_s,
    )


def skip_if_content_missing(cursor: ConfigCursor) -> bool:
    """Return whether an unused config or secret has no content, and record a warning if so.

    Its service may be in an inactive profile, whose files need not exist.
    """
    if cursor.path in cursor.state.canonical.skipped_contents:
        cursor.mark_as_read()
        cursor.report_ignored("only a service of an inactive profile uses it")
        return True
    sources = [key for key in _CONTENT_SOURCE_KEYS if cursor.child(key).is_set]
    has_content = (
        cursor.state.canonical.contents.get(cursor.path) is not None or "content" in sources
    )
    if not sources or has_content or is_external(cursor):
        return False
    cursor.mark_as_read()
    cursor.child(sources[0]).report_ignored(
        f"no service uses it, and {_describe_missing_content(cursor, sources)[0]}"
    )
    return True


def convert_config(key: str, cursor: ConfigCursor, project: str) -> ConfigSpec:
    """Return one config of the project with its content."""
    return ConfigSpec(
        key=key,
        name=cursor.child("name").as_str() or f"{project}_{key}",
        external=is_external(cursor),
        shared_with=convert_shared_with(cursor),
        content=_load_content("config", cursor),
        labels=cursor.child("labels").as_string_map(),
        template_driver=_parse_template_driver(cursor.child("template_driver")),
    )


def convert_secret(key: str, cursor: ConfigCursor, project: str) -> SecretSpec:
    """Return one secret of the project with its content."""
    return SecretSpec(
        key=key,
        name=cursor.child("name").as_str() or f"{project}_{key}",
        external=is_external(cursor),
        shared_with=convert_shared_with(cursor),
        content=_load_content("secret", cursor),
        labels=cursor.child("labels").as_string_map(),
        driver=cursor.child("driver").as_str(),
        driver_opts=cursor.child("driver_opts").as_string_map(),
        template_driver=_parse_template_driver(cursor.child("template_driver")),
        stored_key=key if _is_source_absent(cursor) else "",
    )


def _is_source_absent(cursor: ConfigCursor) -> bool:
    """Return whether a secret's file or variable does not exist; an unreadable file does."""
    canonical = cursor.state.canonical
    has_source = cursor.child("file").is_set or cursor.child("environment").is_set
    is_read = not (is_external(cursor) or cursor.child("driver").is_set)
    has_result = cursor.path in canonical.contents or cursor.path in canonical.read_failures
    return has_source and is_read and not has_result


def _load_content(kind: str, cursor: ConfigCursor) -> bytes:
    """Return the content that the loader has read; what it could not read is a fault."""
    sources = [key for key in _CONTENT_SOURCE_KEYS if cursor.child(key).is_set]
    for key in _CONTENT_SOURCE_KEYS:
        cursor.child(key).as_str()
    if is_external(cursor) or (kind == "secret" and cursor.child("driver").is_set):
        return b""
    content = cursor.state.canonical.contents.get(cursor.path)
    if content is None:
        content = _inline_content(cursor.child("content"))
    if content is None:
        cursor.child(*sources[:1]).report_deploy_error(*_describe_missing_content(cursor, sources))
        return b""
    if len(content) > CONFIG_OR_SECRET_BYTES_MAX:
        cursor.report_deploy_error(
            f"the {kind} has {len(content)} bytes; the limit is {CONFIG_OR_SECRET_BYTES_MAX}"
        )
        return b""
    return content


def _inline_content(cursor: ConfigCursor) -> bytes | None:
    return cursor.as_str().encode() if cursor.is_set else None


def _describe_missing_content(cursor: ConfigCursor, sources: list[str]) -> tuple[str, str]:
    if not sources:
        return "has no content", "add file:, environment: or content:, or external: true"
    source = cursor.child(sources[0]).as_str()
    if sources[0] == "environment":
        return f"the variable {source} is not set", f"export {source}, or add it to .env"
    missing = f"there is no file {source}", "create it, or fix the path"
    return cursor.state.canonical.read_failures.get(cursor.path, missing)


def _parse_template_driver(cursor: ConfigCursor) -> str:
    text = cursor.as_str()
    if text not in ("", "golang"):
        cursor.report_deploy_error(f"{text!r} is not a template driver", "write golang")
    return text
