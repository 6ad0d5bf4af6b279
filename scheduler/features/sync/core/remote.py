"""Validates a sync's URL, branch, paths and credentials before any of them reaches git."""

from __future__ import annotations

import enum
import posixpath
import re
from dataclasses import dataclass
from typing import Final

from dray.errors import InvalidRequest
from dray.views import SyncCredentials, SyncSpec

INTERVAL_S_MIN: Final = 1.0
INTERVAL_S_MAX: Final = 86_400.0
_TEXT_CHARACTERS_MAX: Final = 255
_LIST_ITEMS_MAX: Final = 16
_PORT_MAX: Final = 65_535
_WEBHOOK_SECRET_CHARACTERS_MIN: Final = 16
# Narrower than git's grammar, so that git, curl, ssh and dray all see the same host.
_HOST: Final = r"(?P<host>[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?|\[[0-9A-Fa-f:]+\])"
_PORT: Final = r"(?::(?P<port>[1-9][0-9]{0,4}))?"
_USER: Final = r"\w[\w.-]*@"
_PATH: Final = r"[\w~.][\w~.%+/-]*"


class Transport(enum.Enum):
    """How a repository is reached; the value is git's name of the protocol."""

    HTTPS = "https"
    SSH = "ssh"
    HTTP = "http"
    FILE = "file"


_URL_FORMS: Final = (
    (Transport.HTTPS, 443, f"https://{_HOST}{_PORT}/{_PATH}"),
    (Transport.HTTP, 80, f"http://{_HOST}{_PORT}/{_PATH}"),
    (Transport.SSH, 22, f"ssh://{_USER}{_HOST}{_PORT}/{_PATH}"),
    (Transport.SSH, 22, f"{_USER}{_HOST}:/?{_PATH}"),
    (Transport.FILE, 0, f"(?:file://)?/{_PATH}"),
)


@dataclass(frozen=True, slots=True)
class Remote:
    """The server of a repository; a local repository has no host."""

    transport: Transport
    host: str
    port: int


def parse_remote(url: str) -> Remote:
    """Return the server that a URL names.

    Raises:
        InvalidRequest: It is unsupported. The message omits it, since it may hold a password.
    """
    for transport, default_port, pattern in _URL_FORMS:
        if len(url) <= _TEXT_CHARACTERS_MAX and (match := re.fullmatch(pattern, url, re.ASCII)):
            parts = match.groupdict()
            if (port := int(parts.get("port") or default_port)) <= _PORT_MAX:
                return Remote(transport, parts.get("host", "").strip("[]").lower(), port)
    raise InvalidRequest(
        "the repository's URL must be https://HOST/PATH, USER@HOST:PATH or ssh://USER@HOST/PATH",
        hint="pass an https login with --username and --password-file, not in the URL",
    )


def check_sync(spec: SyncSpec, credentials: SyncCredentials) -> None:
    """Raise InvalidRequest unless a sync is well-formed."""
    _check_credentials(parse_remote(spec.url).transport, credentials)
    lists = (spec.files, spec.env_files, spec.profiles, spec.previews, spec.preview_env_files)
    if max(map(len, lists)) > _LIST_ITEMS_MAX:
        raise InvalidRequest(f"a sync has at most {_LIST_ITEMS_MAX} files, env files and profiles")
    for text in (spec.branch, *(item for items in lists for item in items)):
        if not 0 < len(text.encode()) <= _TEXT_CHARACTERS_MAX or not text.isprintable():
            raise InvalidRequest(
                f"a branch, path or profile must have 1 to {_TEXT_CHARACTERS_MAX} printable bytes"
            )
    if not re.fullmatch(r"\w[\w.+@#/-]*", spec.branch) or ".." in spec.branch:
        raise InvalidRequest(f"{spec.branch!r} is not a valid branch name")
    for path in (*spec.files, *spec.env_files, *spec.preview_env_files):
        if posixpath.normpath(path).partition("/")[0] in ("", ".", ".."):
            raise InvalidRequest(
                f"{path} is not a file in the repository", hint="write it relative to the root"
            )
    if not INTERVAL_S_MIN <= spec.interval_s <= INTERVAL_S_MAX:
        raise InvalidRequest("the interval must be from 1 s to 24 h")


def _check_credentials(transport: Transport, credentials: SyncCredentials) -> None:
    if transport is Transport.SSH and not (credentials.ssh_key and credentials.known_hosts):
        raise InvalidRequest(
            "an ssh URL needs a private key and the server's host keys",
            hint="pass --ssh-key and --known-hosts",
        )
    if transport is not Transport.SSH and (credentials.ssh_key or credentials.known_hosts):
        raise InvalidRequest("an ssh key and host keys need an ssh URL")
    if transport is not Transport.HTTPS and (credentials.password or credentials.ca_certificates):
        raise InvalidRequest("a password or a CA needs an https URL")
    if credentials.username and not credentials.password:
        raise InvalidRequest("a user name needs a password", hint="pass --password-file")
    if 0 < len(credentials.webhook_secret) < _WEBHOOK_SECRET_CHARACTERS_MIN:
        raise InvalidRequest(
            f"the webhook secret needs at least {_WEBHOOK_SECRET_CHARACTERS_MIN} characters",
            hint="create one with `openssl rand -hex 32`",
        )
