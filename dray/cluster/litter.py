"""Recognizes the files that file managers and desktops leave in a checkout. Pure."""

from __future__ import annotations

import re
from typing import Final

from dray.model import ContainerSpec, MountKind

_LITTER_NAME_PATTERN: Final = re.compile(
    # macOS. `._NAME` holds the attributes of NAME on a file system that cannot store them.
    r"\.DS_Store|\._.+|__MACOSX|\.AppleDouble|\.LSOverride|\.localized|Icon\r|\.VolumeIcon\.icns"
    r"|\.Spotlight-V100|\.DocumentRevisions-V100|\.TemporaryItems|\.Trashes|\.fseventsd"
    # Windows, whose names have no case.
    r"|(?i:thumbs\.db|ehthumbs(_vista)?\.db|desktop\.ini|\$recycle\.bin|system volume information)"
    # WSL stores the streams of an NTFS file as files; U+F03A is how Windows spells their colon.
    r"|.+[:\uf03a](Zone\.Identifier|SmartScreen|encryptable|mshield|com\.dropbox\.attr(ibute)?s)"
    # KDE's Dolphin, and the trash of Linux desktops.
    r"|\.directory|\.Trash-\d+"
)


def is_litter(path: str) -> bool:
    """Return whether a relative path is a file manager's file, or is inside its directory."""
    return any(map(_LITTER_NAME_PATTERN.fullmatch, path.split("/")))


def is_copied_litter(container: ContainerSpec, target: str) -> bool:
    """Return whether a file is litter in a copied directory, which is mounted as a tmpfs."""
    tops = (f"{m.target.rstrip('/')}/" for m in container.mounts if m.kind is MountKind.TMPFS)
    return any(target.startswith(top) and is_litter(target.removeprefix(top)) for top in tops)
