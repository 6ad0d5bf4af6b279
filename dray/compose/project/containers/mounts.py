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

_MOUNT_KINDS_BY_NAME: Final = {kind.name.lower(): kind for kind in MountKind}
_MOUNT_OPTION_KEYS: Final = ("bind", "volume", "tmpfs", "image")
_FILE_MODE_MAX: Final = 0o7777


def convert_mounts(service: ConfigCursor) -> tuple[Mount, ...]:
    """Return `volumes`, then `tmpfs`, in the file's order."""
    volume_mounts = [_convert_mount(item) for item in service.child("volumes").items()]
    tmpfs_mounts = [_parse_tmpfs(item) for item in _tmpfs_items(service.child("tmpfs"))]
    result = (*(mount for mount in volume_mounts if mount is not None), *tmpfs_mounts)
    _check_duplicate_targets(service, result)
    return result


def _check_duplicate_targets(service: ConfigCursor, all_mounts: tuple[Mount, ...]) -> None:
    seen: set[str] = set()
    for mount in all_mounts:
        target = posixpath.normpath(mount.target) if mount.target else ""
        if target in seen:
            service.child("volumes").report_deploy_error(
                f"two file systems are mounted at {target}"
            )
        seen.add(target)


def _convert_mount(cursor: ConfigCursor) -> Mount | None:
    text = cursor.child("type").as_str()
    kind = _MOUNT_KINDS_BY_NAME.get(text)
    if kind is None:
        cursor.child("type").report_deploy_error(
            f"{text!r} is not a mount type", "write volume, bind, tmpfs or image"
        )
        cursor.mark_as_read()
        return None
    target = cursor.child("target")
    if not target.as_str().startswith("/"):
        is_drive = target.as_str()[1:3] == ":/"
        hint = "a one-letter volume name is read as a Windows drive, as in Compose: rename it"
        target.report_deploy_error(
            f"{target.as_str()!r} is not an absolute path", hint if is_drive else ""
        )
    for key in _MOUNT_OPTION_KEYS:
        options = cursor.child(key)
        if options.value and key != text and not (key == "volume" and text == "cluster"):
            _ignore_options_of_other_type(options, text)
    source = cursor.child("source").as_str()
    if not source and kind in (MountKind.BIND, MountKind.IMAGE):
        cursor.report_deploy_error(f"a {text} mount needs a source", "add `source:`")
    if source and kind is MountKind.TMPFS:
        cursor.child("source").report_deploy_error("a tmpfs mount takes no source")
    bind = _convert_bind_options(cursor.child("bind")) if kind is MountKind.BIND else None
    if kind is MountKind.VOLUME and source and cursor.child("bind", "selinux").value:
        # `name:/path:Z`: Docker labels the volume's files as it does those of a directory.
        bind = BindOptions(selinux=_parse_selinux_label(cursor.child("bind")))
    return Mount(
        kind=kind,
        source=source,
        target=target.as_str(),
        read_only=cursor.child("read_only").as_bool(),
        consistency=cursor.child("consistency").as_str(),
        bind=bind,
        volume=_convert_volume_options(cursor.child("volume"))
        if kind in (MountKind.VOLUME, MountKind.CLUSTER)
        else None,
        tmpfs=_convert_tmpfs_options(cursor.child("tmpfs")) if kind is MountKind.TMPFS else None,
        image_subpath=cursor.child("image", "subpath").as_str() if kind is MountKind.IMAGE else "",
    )


def _ignore_options_of_other_type(cursor: ConfigCursor, kind: str) -> None:
    """Note options that another kind of mount has. `:z` and `:Z` are for named volumes, too."""
    keys = [key for key, option in cursor.entries() if option.value not in (None, "", False)]
    if cursor.name == "bind" and kind == "volume":
        keys = [key for key in keys if key not in ("selinux", "create_host_path")]
    if keys:
        cursor.child(keys[0]).report_ignored(f"this option is for {cursor.name} mounts")
    cursor.mark_as_read()


def _parse_selinux_label(cursor: ConfigCursor) -> str:
    text = cursor.child("selinux").as_str()
    if text not in ("", "z", "Z"):
        cursor.child("selinux").report_deploy_error(
            f"{text!r} is not an SELinux label", "write z or Z"
        )
    return text


def _convert_bind_options(cursor: ConfigCursor) -> BindOptions:
    return BindOptions(
        propagation=cursor.child("propagation").as_str(),
        create_host_path=cursor.child("create_host_path").as_bool(default=True),
        selinux=_parse_selinux_label(cursor),
        recursive=cursor.child("recursive").as_str(),
    )


def _convert_volume_options(cursor: ConfigCursor) -> VolumeOptions | None:
    if not cursor.value:
        return None
    return VolumeOptions(
        nocopy=cursor.child("nocopy").as_bool(),
        subpath=cursor.child("subpath").as_str(),
        labels=cursor.child("labels").as_string_map(),
    )


def _convert_tmpfs_options(cursor: ConfigCursor) -> TmpfsOptions | None:
    if not cursor.value:
        return None
    return TmpfsOptions(
        size_bytes=cursor.child("size").as_optional_size_bytes(),
        mode=_parse_file_mode(cursor.child("mode")),
    )


def _tmpfs_items(cursor: ConfigCursor) -> list[ConfigCursor]:
    return [cursor] if isinstance(cursor.value, str) else cursor.items()


def _parse_tmpfs(cursor: ConfigCursor) -> Mount:
    """Return the mount of `/run` or `/run:size=64m,mode=1770`."""
    target, _, options = cursor.as_str().partition(":")
    if not target.startswith("/"):
        cursor.report_deploy_error(f"{target!r} is not an absolute path")
    words = tuple(word for word in options.split(",") if word)
    tmpfs = TmpfsOptions(options=words) if words else None
    return Mount(MountKind.TMPFS, "", target, tmpfs=tmpfs)


def _parse_file_mode(cursor: ConfigCursor) -> int | None:
    """Return permissions: text is octal, as Docker Compose prints them; a number is itself."""
    if not cursor.is_set:
        return None
    value = cursor.value
    cursor.mark_as_read()
    if isinstance(value, str):
        digits = value.removeprefix("0o")
        mode = int(digits, 8) if digits and not set(digits) - set("01234567") else -1
    else:
        mode = cursor.as_int(-1)
    if not 0 <= mode <= _FILE_MODE_MAX:
        cursor.report_deploy_error(f"{value!r} is not a file mode", 'write it as "0440"')
        return None
    return mode


def convert_file_mounts(cursor: ConfigCursor, directory: str) -> tuple[FileMount, ...]:
    """Return configs or secrets as files; a target without a directory is placed in `directory`."""
    return tuple(_convert_file_mount(item, directory) for item in cursor.items())


def _convert_file_mount(cursor: ConfigCursor, directory: str) -> FileMount:
    source = cursor.child("source").as_str()
    mode = _parse_file_mode(cursor.child("mode"))
    return FileMount(
        source=source,
        target=posixpath.join(directory, cursor.child("target").as_str() or source),
        uid=cursor.child("uid").as_str(),
        gid=cursor.child("gid").as_str(),
        mode=0o444 if mode is None else mode,
    )
