"""Finds out who may use a Unix socket, and opens a directory to exactly those users. Blocks."""

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

# Linux stores a POSIX ACL as a version number and a list of entries; see acl(5).
_ACL_ATTRIBUTE: Final = "system.posix_acl_access"
_ACL_HEADER_BYTES: Final = 4
_ACL_ENTRY: Final = struct.Struct("<HHI")  # kind, permissions, user or group
_NO_ACL: Final = (errno.ENODATA, errno.EOPNOTSUPP)
_WRITE: Final = 0o2  # connecting to a socket takes this permission
_READ_AND_SEARCH: Final = 0o5


@dataclass(frozen=True, slots=True)
class SocketAccess:
    """The owner and the permissions of a socket. Methods raise `OSError`.

    Attributes:
        acl: What `setfacl` has added; empty: nothing.
    """

    uid: int
    gid: int
    mode: int
    acl: bytes = b""

    @classmethod
    def read(cls, socket: Path) -> Self:
        """Return the access to the socket at a path."""
        status = socket.stat()
        return cls(status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode), _read_acl(socket))

    def describe(self) -> str:
        """Return the users, such as "root and the group docker"."""
        if self.mode & stat.S_IWOTH:
            return "all users"
        users = ["root"]
        if self.uid:
            users.append(_name_user(self.uid))
        if self.acl:
            users.append("those in the socket's ACL")
        elif self.mode & stat.S_IWGRP and self.gid:
            users.append(f"the group {_name_group(self.gid)}")
        return " and ".join(users)

    def apply_to(self, directory: Path) -> None:
        """Let the same users read a directory, and nobody else."""
        mode = stat.S_IRWXU | _convert(self.mode >> 3) << 3 | _convert(self.mode)
        entries = list(_ACL_ENTRY.iter_unpack(self.acl[_ACL_HEADER_BYTES:]))
        acl = self.acl[:_ACL_HEADER_BYTES] + b"".join(
            # The first entry is the owner's.
            _ACL_ENTRY.pack(kind, _convert(bits) if index else 0o7, name)
            for index, (kind, bits, name) in enumerate(entries)
        )
        current = SocketAccess.read(directory)
        if current == SocketAccess(self.uid, self.gid, mode, acl):
            return
        directory.chmod(stat.S_IRWXU)  # so that no mix of the old and the new admits anyone
        os.chown(directory, self.uid, self.gid)
        if acl:
            os.setxattr(directory, _ACL_ATTRIBUTE, acl)
        elif current.acl:
            os.removexattr(directory, _ACL_ATTRIBUTE)
        directory.chmod(mode)


def describe_socket_users(socket: Path) -> str:
    """Return who may use a socket, for a message."""
    try:
        return SocketAccess.read(socket).describe()
    except OSError:  # the engine is restarting
        return "the users of its socket"


def _convert(permissions: int) -> int:
    return _READ_AND_SEARCH if permissions & _WRITE else 0


def _read_acl(path: Path) -> bytes:
    try:
        return os.getxattr(path, _ACL_ATTRIBUTE)
    except OSError as error:
        if error.errno not in _NO_ACL:
            raise
        return b""


def _name_user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def _name_group(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)
