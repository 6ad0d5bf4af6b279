"""Downloads a large file, whose checksum the caller verifies."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from http.client import HTTPException  # noqa: TID251 - urllib's errors
from pathlib import Path
from typing import Final
from urllib import parse, request  # noqa: TID251 - it supports the environment's proxy
from urllib.error import HTTPError

import certifi

from dray import __version__
from dray.cluster.upgrade_rules import BUNDLE_BYTES_MAX
from dray.errors import Unavailable
from dray.utils.outgoing_tls import create_client_context

TIMEOUT_S: Final = 30.0  # of each socket operation
ATTEMPTS: Final = 3
_CHUNK_BYTES: Final = 1024**2


def describe_url(url: str) -> str:
    """Return a URL without its password and query, which may hold a signature."""
    scheme, _, rest = url.partition("#")[0].partition("?")[0].partition("://")
    host, slash, path = rest.partition("/")
    return f"{scheme}://{host.rpartition('@')[2]}{slash}{path}"


def download_file(url: str, target: Path, report: Callable[[str], None]) -> str:
    """Write an http or https URL's content to a file, and return its SHA-256. Blocks.

    Args:
        report: Gets the size so far, after each chunk.

    Raises:
        Unavailable: The download failed, also when it was retried.
    """
    reason = ""
    for _ in range(ATTEMPTS):
        try:
            return _download(url, target, report)
        except HTTPError as error:
            error.close()
            reason = f"HTTP status {error.code}"
        except ValueError as error:
            reason = str(error)
            break
        except (OSError, HTTPException) as error:
            reason = str(getattr(error, "reason", None) or error)
        report("retrying")
    raise Unavailable(f"cannot download {describe_url(url)}: {reason}")


def _download(url: str, target: Path, report: Callable[[str], None]) -> str:
    parts = parse.urlsplit(url)
    if parts.scheme not in ("http", "https"):
        raise ValueError("it is not an http or https URL")
    url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    passwords = request.HTTPPasswordMgrWithDefaultRealm()
    if parts.username:
        user, password = parse.unquote(parts.username), parse.unquote(parts.password or "")
        passwords.add_password(None, url, user, password)
    tls = create_client_context()
    tls.load_verify_locations(certifi.where())  # python.org's build for macOS has no CAs
    handlers = (request.HTTPSHandler(context=tls), request.HTTPBasicAuthHandler(passwords))
    opener = request.build_opener(*handlers)
    opener.addheaders = [("User-Agent", f"dray/{__version__}")]
    digest = hashlib.sha256()
    with opener.open(url, timeout=TIMEOUT_S) as response, target.open("wb") as file:
        while chunk := response.read1(_CHUNK_BYTES):
            file.write(chunk)
            digest.update(chunk)
            if file.tell() > BUNDLE_BYTES_MAX:
                raise ValueError(f"it is larger than {BUNDLE_BYTES_MAX // 10**6} MB")
            report(f"{file.tell() // 10**6} MB")
        if getattr(response, "length", None):
            raise ConnectionError("the connection closed early")
    return digest.hexdigest()
