"""Converts a service's volumes, tmpfs mounts, configs and secrets to the model's mounts."""

from __future__ import annotations

import posixpath
from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.model import (
    BindOptions,
    FileMount,
    Mount,
    MountKind,
    TmpfsOptions,
    VolumeOptions,
)

__all__ = ["file_mounts", "mounts"]

_MOUNT_KINDS_BY_NAME: Final = {kind.name.lower(): kind for kind in MountKind}
_MOUNT_OPTION_KEYS: Final = ("bind", "volume", "tmpfs", "image")
_FILE_MODE_MAX: Final = 0o7777


def mounts(service: ConfigCursor) -> tuple[Mount, ...]:
    """Return `volumes`, then `tmpfs`, in the file's order."""
    volume_mounts = [_convert_mount(item) for item in service.at("volumes").items()]
    tmpfs_mounts = [_parse_tmpfs(item) for item in _tmpfs_items(service.at("tmpfs"))]
    result = (*(mount for mount in volume_mounts if mount is not None), *tmpfs_mounts)
    _check_duplicate_targets(service, result)
    return result


def _check_duplicate_targets(service: ConfigCursor, all_mounts: tuple[Mount, ...]) -> None:
    seen: set[str] = set()
    for mount in all_mounts:
        target = posixpath.normpath(mount.target) if mount.target else ""
        if target in seen:
            service.at("volumes").fault(f"two file systems are mounted at {target}")
        seen.add(target)


def _convert_mount(cursor: ConfigCursor) -> Mount | None:
    text = cursor.at("type").text()
    kind = _MOUNT_KINDS_BY_NAME.get(text)
    if kind is None:
        cursor.at("type").fault(
            f"{text!r} is not a mount type", "write volume, bind, tmpfs or image"
        )
        cursor.mark()
        return None
    target = cursor.at("target")
    if not target.text().startswith("/"):
        is_drive = target.text()[1:3] == ":/"
        hint = "a one-letter volume name is read as a Windows drive, as in Compose: rename it"
        target.fault(f"{target.text()!r} is not an absolute path", hint if is_drive else "")
    for key in _MOUNT_OPTION_KEYS:
        options = cursor.at(key)
        if options.value and key != text and not (key == "volume" and text == "cluster"):
            _ignore_options_of_other_type(options, text)
    source = cursor.at("source").text()
    if not source and kind in (MountKind.BIND, MountKind.IMAGE):
        cursor.fault(f"a {text} mount needs a source", "add `source:`")
    if source and kind is MountKind.TMPFS:
        cursor.at("source").fault("a tmpfs mount takes no source")
    bind = _convert_bind_options(cursor.at("bind")) if kind is MountKind.BIND else None
    if kind is MountKind.VOLUME and source and cursor.at("bind", "selinux").value:
        # `name:/path:Z`: Docker labels the volume's files as it does those of a directory.
        bind = BindOptions(selinux=_parse_selinux_label(cursor.at("bind")))
    return Mount(
        kind=kind,
        source=source,
        target=target.text(),
        read_only=cursor.at("read_only").flag(),
        consistency=cursor.at("consistency").text(),
        bind=bind,
        volume=_convert_volume_options(cursor.at("volume"))
        if kind in (MountKind.VOLUME, MountKind.CLUSTER)
        else None,
        tmpfs=_convert_tmpfs_options(cursor.at("tmpfs")) if kind is MountKind.TMPFS else None,
        image_subpath=cursor.at("image", "subpath").text() if kind is MountKind.IMAGE else "",
    )


def _ignore_options_of_other_type(cursor: ConfigCursor, kind: str) -> None:
    """Note options that another kind of mount has. `:z` and `:Z` are for named volumes, too."""
    keys = [key for key, option in cursor.entries() if option.value not in (None, "", False)]
    if cursor.name == "bind" and kind == "volume":
        keys = [key for key in keys if key not in ("selinux", "create_host_path")]
    if keys:
        cursor.at(keys[0]).ignore(f"this option is for {cursor.name} mounts")
    cursor.mark()


def _parse_selinux_label(cursor: ConfigCursor) -> str:
    text = cursor.at("selinux").text()
    if text not in ("", "z", "Z"):
        cursor.at("selinux").fault(f"{text!r} is not an SELinux label", "write z or Z")
    return text


def _convert_bind_options(cursor: ConfigCursor) -> BindOptions:
    return BindOptions(
        propagation=cursor.at("propagation").text(),
        create_host_path=cursor.at("create_host_path").flag(default=True),
        selinux=_parse_selinux_label(cursor),
        recursive=cursor.at("recursive").text(),
    )


def _convert_volume_options(cursor: ConfigCursor) -> VolumeOptions | None:
    if not cursor.value:
        return None
    return VolumeOptions(
        nocopy=cursor.at("nocopy").flag(),
        subpath=cursor.at("subpath").text(),
        labels=cursor.at("labels").pairs(),
    )


def _convert_tmpfs_options(cursor: ConfigCursor) -> TmpfsOptions | None:
    if not cursor.value:
        return None
    return TmpfsOptions(
        size_bytes=cursor.at("size").maybe_size(), mode=_parse_file_mode(cursor.at("mode"))
    )


def _tmpfs_items(cursor: ConfigCursor) -> list[ConfigCursor]:
    return [cursor] if isinstance(cursor.value, str) else cursor.items()


def _parse_tmpfs(cursor: ConfigCursor) -> Mount:
    """Return the mount of `/run` or `/run:size=64m,mode=1770`."""
    target, _, options = cursor.text().partition(":")
    if not target.startswith("/"):
        cursor.fault(f"{target!r} is not an absolute path")
    words = tuple(word for word in options.split(",") if word)
    tmpfs = TmpfsOptions(options=words) if words else None
    return Mount(MountKind.TMPFS, "", target, tmpfs=tmpfs)


def _parse_file_mode(cursor: ConfigCursor) -> int | None:
    """Return permissions: text is octal, as Docker Compose prints them; a number is itself."""
    if not cursor.is_given:
        return None
    value = cursor.value
    cursor.mark()
    if isinstance(value, str):
        digits = value.removeprefix("0o")
        mode = int(digits, 8) if digits and not set(digits) - set("01234567") else -1
    else:
        mode = cursor.whole(-1)
    if not 0 <= mode <= _FILE_MODE_MAX:
        cursor.fault(f"{value!r} is not a file mode", 'write it as "0440"')
        return None
    return mode


def file_mounts(cursor: ConfigCursor, directory: str) -> tuple[FileMount, ...]:
    """Return configs or secrets as files; a target without a directory is placed in `directory`."""
    return tuple(_convert_file_mount(item, directory) for item in cursor.items())


def _convert_file_mount(cursor: ConfigCursor, directory: str) -> FileMount:
    source = cursor.at("source").text()
    mode = _parse_file_mode(cursor.at("mode"))
    return FileMount(
        source=source,
        target=posixpath.join(directory, cursor.at("target").text() or source),
        uid=cursor.at("uid").text(),
        gid=cursor.at("gid").text(),
        mode=0o444 if mode is None else mode,
    )
