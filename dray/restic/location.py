"""Parses the URL of a backup target, and derives the password that nodes open it with."""

from __future__ import annotations

import enum
import posixpath
import re
from dataclasses import dataclass
from typing import Final

from dray.errors import InvalidRequest

_URL_CHARACTERS_MAX: Final = 1_024
_PORT_MAX: Final = 65_535
# No user or host starts with a hyphen, which ssh would take for an option.
_USER: Final = r"(?P<user>[A-Za-z0-9_][A-Za-z0-9_.@-]*)"
_NAME: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_SERVER: Final = rf"(?P<host>{_NAME}|\[[0-9A-Fa-f:.]+\])(?::(?P<port>[0-9]{{1,5}}))?"
_BUCKET: Final = rf"(?P<bucket>{_NAME})(?P<path>/.*)?"
_FORMS_HINT: Final = (
    "write s3://BUCKET/PREFIX, s3:https://HOST/BUCKET/PREFIX, sftp://USER@HOST/DIRECTORY, "
    "node://NODE/DIRECTORY or /DIRECTORY"
)


class LocationKind(enum.Enum):
    """The kind of storage that holds a repository."""

    S3 = "s3"
    SFTP = "sftp"
    DIRECTORY = "directory"
    NODE = "node"


@dataclass(frozen=True, slots=True)
class Location:
    """The address of a repository.

    Attributes:
        kind: The kind of storage.
        repository: The value of restic's `-r`; for NODE, on the other nodes.
        node: For NODE, the node that has the directory.
        path: For DIRECTORY and NODE, the absolute directory.
    """

    kind: LocationKind
    repository: str
    node: str = ""
    path: str = ""


@dataclass(frozen=True, slots=True)
class SftpServer:
    """The parts of an SFTP URL. A relative path starts at the user's home directory."""

    user: str
    host: str
    port: int
    path: str


def parse_location(url: str) -> Location:
    """Parse the URL of a backup target.

    Raises:
        InvalidRequest: It is malformed. The message omits it, since it may contain a password.
    """
    if len(url) > _URL_CHARACTERS_MAX:
        raise InvalidRequest(
            f"the target's URL is longer than {_URL_CHARACTERS_MAX:,} characters", hint=_FORMS_HINT
        )
    if not url.isprintable() or url != url.strip():
        raise InvalidRequest(
            "the target's URL has a control character, or a space at one end", hint=_FORMS_HINT
        )
    if re.match(r"(?:(?:s3:)?[a-z0-9]+://|s3:|sftp:)[^/:@]*:[^/]*@", url):
        raise InvalidRequest(
            "the target's URL must not contain a password",
            hint="use --s3-credentials-file or --ssh-key-file",
        )
    if url.startswith("/"):
        path = _normalize_directory(url)
        return Location(LocationKind.DIRECTORY, path, path=path)
    if url.startswith("s3:"):
        return Location(LocationKind.S3, _parse_s3(url))
    if url.startswith("sftp:"):
        server = parse_sftp_server(url)
        if not url.startswith("sftp://"):
            return Location(LocationKind.SFTP, f"sftp:{server.user}@{server.host}:{server.path}")
        # restic takes the path after a single slash as relative.
        return Location(LocationKind.SFTP, f"sftp://{url.split('/')[2]}/{server.path}")
    if match := re.fullmatch(rf"node://({_NAME})(/.*)", url):
        path = _normalize_directory(match[2])
        return Location(LocationKind.NODE, f"rclone:{path}", match[1], path)
    raise InvalidRequest("the target is neither a known URL nor an absolute path", hint=_FORMS_HINT)


def parse_sftp_server(url: str) -> SftpServer:
    """Split an SFTP URL of either form.

    Raises:
        InvalidRequest: It is malformed.
    """
    if match := re.fullmatch(rf"sftp://{_USER}@{_SERVER}(?P<path>/.*)", url):
        path, port = _normalize_directory(match["path"]), _parse_port(match["port"] or "22")
    elif match := re.fullmatch(rf"sftp:{_USER}@(?P<host>{_NAME}):(?P<path>(?!~|\d+[:/]).+)", url):
        path, port = posixpath.normpath(match["path"]), 22
    else:
        raise InvalidRequest(
            "the target's SFTP URL is malformed",
            hint="write sftp://USER@HOST[:PORT]/ABSOLUTE/PATH, or sftp:USER@HOST:PATH for a path "
            "in the user's home directory",
        )
    _check_remote_path(path)
    return SftpServer(match["user"], match["host"].strip("[]"), port, path)


def derive_node_password(passphrase: str) -> str:
    """Return the repository password that nodes get, which does not reveal the passphrase.

    Existing repositories depend on every parameter here. It takes 32 MiB and about 0.1 s.
    """
    import hashlib

    secret, salt = passphrase.encode(), b"dray restic node password 1"
    return hashlib.scrypt(secret, salt=salt, n=2**15, r=8, p=1, maxmem=2**26, dklen=32).hex()


def _parse_s3(url: str) -> str:
    match = re.fullmatch(rf"s3://{_BUCKET}", url)
    if match and not match["bucket"].endswith(".amazonaws.com"):
        endpoint = "https://s3.amazonaws.com"
    elif match := re.fullmatch(rf"s3:(?P<scheme>https?://)?{_SERVER}/{_BUCKET}", url):
        port = f":{_parse_port(match['port'])}" if match["port"] else ""
        endpoint = f"{match['scheme'] or 'https://'}{match['host']}{port}"
    else:
        raise InvalidRequest(
            "the target's S3 URL is malformed",
            hint="write s3://BUCKET/PREFIX for AWS, or s3:https://HOST/BUCKET/PREFIX",
        )
    prefix = match["path"] or ""
    _check_remote_path(prefix)
    return f"s3:{endpoint}/{match['bucket']}{_normalize_path(prefix).rstrip('/')}"


def _parse_port(text: str) -> int:
    if not 0 < int(text) <= _PORT_MAX:
        raise InvalidRequest(f"{text} is not a port", hint=f"use one from 1 to {_PORT_MAX}")
    return int(text)


def _check_remote_path(path: str) -> None:
    """Refuse characters that restic would decode as a URL's, or sftp as quotes or patterns."""
    if match := re.search(r"""[%?#*"'\\\[\]]""", path):
        raise InvalidRequest(
            f"the target's path must not contain {match[0]}", hint="choose another path"
        )


def _normalize_path(path: str) -> str:
    if ".." in path.split("/"):
        raise InvalidRequest("the target's path must not contain ..", hint="write the full path")
    return posixpath.normpath(f"/{path.lstrip('/')}")


def _normalize_directory(path: str) -> str:
    if (directory := _normalize_path(path)) == "/":
        raise InvalidRequest(
            "the target must not be the root directory", hint="name a directory such as /backups"
        )
    return directory
