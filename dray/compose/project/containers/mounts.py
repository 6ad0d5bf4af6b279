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

_KINDS: Final = {kind.name.lower(): kind for kind in MountKind}
_OPTION_KEYS: Final = ("bind", "volume", "tmpfs", "image")
_FILE_MODE_MAX: Final = 0o7777


def mounts(service: ConfigCursor) -> tuple[Mount, ...]:
    """Return `volumes`, then `tmpfs`, in the file's order."""
    listed = [_convert_mount(item) for item in service.at("volumes").items()]
    temporary = [_parse_tmpfs(item) for item in _tmpfs_items(service.at("tmpfs"))]
    result = (*(mount for mount in listed if mount is not None), *temporary)
    _check_targets(service, result)
    return result


def _check_targets(service: ConfigCursor, all_mounts: tuple[Mount, ...]) -> None:
    seen: set[str] = set()
    for mount in all_mounts:
        target = posixpath.normpath(mount.target) if mount.target else ""
        if target in seen:
            service.at("volumes").fault(f"two file systems are mounted at {target}")
        seen.add(target)


def _convert_mount(place: ConfigCursor) -> Mount | None:
    text = place.at("type").text()
    kind = _KINDS.get(text)
    if kind is None:
        place.at("type").fault(
            f"{text!r} is not a type of mount", "write volume, bind, tmpfs or image"
        )
        place.mark()
        return None
    target = place.at("target")
    if not target.text().startswith("/"):
        is_drive = target.text()[1:3] == ":/"
        hint = "a one-letter volume name is read as a Windows drive, as in Compose: rename it"
        target.fault(f"{target.text()!r} is not an absolute path", hint if is_drive else "")
    for key in _OPTION_KEYS:
        options = place.at(key)
        if options.value and key != text and not (key == "volume" and text == "cluster"):
            _ignore_foreign_options(options, text)
    source = place.at("source").text()
    if not source and kind in (MountKind.BIND, MountKind.IMAGE):
        place.fault(f"a {text} mount needs a source", "add `source:`")
    if source and kind is MountKind.TMPFS:
        place.at("source").fault("a tmpfs mount takes no source")
    bind = _bind_options(place.at("bind")) if kind is MountKind.BIND else None
    if kind is MountKind.VOLUME and source and place.at("bind", "selinux").value:
        # `name:/path:Z`: Docker labels the volume's files as it does those of a directory.
        bind = BindOptions(selinux=_selinux_label(place.at("bind")))
    return Mount(
        kind=kind,
        source=source,
        target=target.text(),
        read_only=place.at("read_only").flag(),
        consistency=place.at("consistency").text(),
        bind=bind,
        volume=_volume_options(place.at("volume"))
        if kind in (MountKind.VOLUME, MountKind.CLUSTER)
        else None,
        tmpfs=_tmpfs_options(place.at("tmpfs")) if kind is MountKind.TMPFS else None,
        image_subpath=place.at("image", "subpath").text() if kind is MountKind.IMAGE else "",
    )


def _ignore_foreign_options(place: ConfigCursor, kind: str) -> None:
    """Note options that another kind of mount has. `:z` and `:Z` are for named volumes, too."""
    keys = [key for key, option in place.entries() if option.value not in (None, "", False)]
    if place.name == "bind" and kind == "volume":
        keys = [key for key in keys if key not in ("selinux", "create_host_path")]
    if keys:
        place.at(keys[0]).ignore(f"this option is for {place.name} mounts")
    place.mark()


def _selinux_label(place: ConfigCursor) -> str:
    text = place.at("selinux").text()
    if text not in ("", "z", "Z"):
        place.at("selinux").fault(f"{text!r} is not an SELinux label", "write z or Z")
    return text


def _bind_options(place: ConfigCursor) -> BindOptions:
    return BindOptions(
        propagation=place.at("propagation").text(),
        create_host_path=place.at("create_host_path").flag(default=True),
        selinux=_selinux_label(place),
        recursive=place.at("recursive").text(),
    )


def _volume_options(place: ConfigCursor) -> VolumeOptions | None:
    if not place.value:
        return None
    return VolumeOptions(
        nocopy=place.at("nocopy").flag(),
        subpath=place.at("subpath").text(),
        labels=place.at("labels").pairs(),
    )


def _tmpfs_options(place: ConfigCursor) -> TmpfsOptions | None:
    if not place.value:
        return None
    return TmpfsOptions(
        size_bytes=place.at("size").maybe_size(), mode=_parse_file_mode(place.at("mode"))
    )


def _tmpfs_items(place: ConfigCursor) -> list[ConfigCursor]:
    return [place] if isinstance(place.value, str) else place.items()


def _parse_tmpfs(place: ConfigCursor) -> Mount:
    """Return the mount of `/run` or `/run:size=64m,mode=1770`."""
    target, _, options = place.text().partition(":")
    if not target.startswith("/"):
        place.fault(f"{target!r} is not an absolute path")
    words = tuple(word for word in options.split(",") if word)
    tmpfs = TmpfsOptions(options=words) if words else None
    return Mount(MountKind.TMPFS, "", target, tmpfs=tmpfs)


def _parse_file_mode(place: ConfigCursor) -> int | None:
    """Return permissions: text is octal, as Docker Compose prints them; a number is itself."""
    if not place.is_given:
        return None
    value = place.value
    place.mark()
    if isinstance(value, str):
        digits = value.removeprefix("0o")
        mode = int(digits, 8) if digits and not set(digits) - set("01234567") else -1
    else:
        mode = place.whole(-1)
    if not 0 <= mode <= _FILE_MODE_MAX:
        place.fault(f"{value!r} is not a file mode", 'write it as "0440"')
        return None
    return mode


def file_mounts(place: ConfigCursor, folder: str) -> tuple[FileMount, ...]:
    """Return configs or secrets as files; a target without a directory is placed in `folder`."""
    return tuple(_file_mount(item, folder) for item in place.items())


def _file_mount(place: ConfigCursor, directory: str) -> FileMount:
    source = place.at("source").text()
    mode = _parse_file_mode(place.at("mode"))
    return FileMount(
        source=source,
        target=posixpath.join(directory, place.at("target").text() or source),
        uid=place.at("uid").text(),
        gid=place.at("gid").text(),
        mode=0o444 if mode is None else mode,
    )
