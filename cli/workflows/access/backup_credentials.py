"""Reads the credentials of a backup target from files, since other users can see command lines.

The names of AWS's variables, keys and profile sections follow `credentials.py`, `configprovider.py`
and `configloader.py` of boto/botocore.
"""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from dray.errors import UsageError
from dray.utils.utf8 import NotUtf8, decode_text

if TYPE_CHECKING:
    from dray.restic.access import RepositoryAccess


_FILE_BYTES_MAX: Final = 512 * 1_024  # a system's CA bundle has about 220 KiB
_S3_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
# Each flag's kind of target, metavar and help.
_FLAGS: Final = {
    "--s3-credentials-file": (
        "s3",
        "PATH",
        "file with AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=… (default: those variables)",
    ),
    "--s3-region": ("s3", "NAME", "the bucket's region (default: AWS_REGION, or ask the server)"),
    "--ca-file": ("s3", "PATH", "the CA of the S3 server, if it is a private one"),
    "--ssh-key-file": ("sftp", "PATH", "a private ssh key without a passphrase, for SFTP"),
    "--known-hosts-file": ("sftp", "PATH", "the SFTP server's host keys, as from ssh-keyscan"),
}


def add_target_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags for a target's credentials."""
    for flag, (_, metavar, text) in _FLAGS.items():
        parser.add_argument(flag, metavar=metavar, help=text)


def list_target_flags(args: argparse.Namespace) -> list[str]:
    """Return the flags of `add_target_flags` that were given."""
    return [flag for flag in _FLAGS if getattr(args, flag[2:].replace("-", "_")) is not None]


def read_target_access(args: argparse.Namespace, url: str, passphrase: str) -> RepositoryAccess:
    """Return a target's URL and credentials, with the passphrase as its password; blocks.

    Raises:
        InvalidRequest: The URL or a file is wrong, or a flag does not fit the target.
    """
    from dray.restic.access import RepositoryAccess
    from dray.restic.location import LocationKind, parse_location

    kind = parse_location(url).kind
    for flag in list_target_flags(args):
        if (flag_kind := _FLAGS[flag][0]) != kind.value:
            raise UsageError(f"{flag} applies only to {flag_kind.upper()} targets")
    if kind is LocationKind.SFTP:
        ssh_key, known_hosts = _read_ssh_files(args)
        return RepositoryAccess(url, passphrase, ssh_key=ssh_key, known_hosts=known_hosts)
    if kind is not LocationKind.S3:
        return RepositoryAccess(url, passphrase)
    environment = os.environ  # noqa: TID251 - AWS's variables, not settings of dray
    values = _read_s3_values(args.s3_credentials_file, environment)
    regions = (
        source.get(name)
        for source in (values, environment)
        for name in ("AWS_REGION", "AWS_DEFAULT_REGION", "REGION")
        if name != "REGION" or source is not environment  # the key in AWS's own files
    )
    certificates = "" if args.ca_file is None else _read_text("--ca-file", args.ca_file)
    if certificates and "-----BEGIN CERTIFICATE-----" not in certificates:
        raise UsageError("the file of --ca-file has no certificate in PEM format")
    return RepositoryAccess(
        _apply_s3_endpoint(url, values, environment),
        passphrase,
        s3_access_key=values.get(_S3_KEYS[0], ""),
        s3_secret_key=values.get(_S3_KEYS[1], ""),
        s3_region=args.s3_region or next(filter(None, regions), ""),
        ca_certificates=certificates,
    )


def _apply_s3_endpoint(url: str, values: Mapping[str, str], environment: Mapping[str, str]) -> str:
    """Put the server that AWS's settings name into an s3:// URL; nodes lack those settings."""
    endpoints = (
        source.get(name)
        for source in (values, environment)
        for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "ENDPOINT_URL")
        if name != "ENDPOINT_URL" or source is not environment  # the key in AWS's own files
    )
    endpoint = next(filter(None, endpoints), "").rstrip("/")
    is_ignored = environment.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "").lower() == "true"
    if not endpoint or is_ignored or not url.startswith("s3://"):
        return url
    if not re.fullmatch(r"https?://[^/@?#\s]+", endpoint):  # restic takes a path for the bucket
        raise UsageError(
            "the S3 endpoint (AWS_ENDPOINT_URL) is not of the form https://HOST[:PORT]",
            hint="correct it, or write the target as s3:https://HOST/BUCKET/PREFIX",
        )
    return f"s3:{endpoint}/{url.removeprefix('s3://')}"


def _read_s3_values(path: str | None, environment: Mapping[str, str]) -> Mapping[str, str]:
    values, source = environment, "the environment"
    if path is not None:
        source = "the file of --s3-credentials-file"
        text = _read_text("--s3-credentials-file", path)
        values = _parse_profile(text, environment.get("AWS_PROFILE", ""))
    missing = [name for name in _S3_KEYS if not values.get(name)]
    if len(missing) == 1 or (missing and path is not None):
        raise UsageError(f"{source} has no {missing[0]}", hint=f"add {missing[0]}=…")
    if values.get("AWS_SESSION_TOKEN"):
        raise UsageError(
            f"{source} has temporary S3 keys (AWS_SESSION_TOKEN), which expire",
            hint="give a permanent access key with --s3-credentials-file",
        )
    return values


def _parse_profile(text: str, profile: str) -> dict[str, str]:
    """Return the values of an env file, or of one profile of AWS's file, by upper-case name."""
    sections: dict[str, dict[str, str]] = {}
    section = "default"
    for line in map(str.strip, text.splitlines()):
        if match := re.match(r"\[(?:profile )?(.+?)\]", line):
            section = match[1].strip()
        elif match := re.match(r"""(?:export\s+)?(\w+)\s*=\s*(?:(["'])(.*?)\2|(\S*))""", line):
            sections.setdefault(section, {})[match[1].upper()] = match[3] or match[4] or ""
    if len(sections) <= 1:
        return next(iter(sections.values()), {})
    if (values := sections.get(profile or "default")) is None:
        raise UsageError(
            f"the file of --s3-credentials-file has no profile {profile or 'default'}",
            hint=f"set AWS_PROFILE to one of: {', '.join(sections)}",
        )
    return values


def _read_ssh_files(args: argparse.Namespace) -> tuple[str, str]:
    if args.ssh_key_file is None or args.known_hosts_file is None:
        raise UsageError(
            "an SFTP target needs --ssh-key-file and --known-hosts-file",
            hint="`ssh-keyscan -p PORT HOST` prints the server's host keys",
        )
    key = _read_text("--ssh-key-file", args.ssh_key_file)
    if "PRIVATE KEY-----" not in key:
        raise UsageError(
            "the file of --ssh-key-file is not a private key in OpenSSH's or PEM format",
            hint="give the file without .pub",
        )
    # In Base64: OpenSSH's magic string, followed by the cipher "none".
    is_plain = "BEGIN OPENSSH" not in key or "b3BlbnNzaC1rZXktdjEAAAAABG5vbmU" in key
    if not is_plain or re.search("BEGIN ENCRYPTED|4,ENCRYPTED", key):
        raise UsageError(
            "the key of --ssh-key-file has a passphrase",
            hint="create one without: ssh-keygen -t ed25519 -N '' -f backup-key",
        )
    return key, _read_text("--known-hosts-file", args.known_hosts_file)


def _read_text(flag: str, path: str) -> str:
    """Read a file or a pipe, with LF line ends. Errors omit the path: it may be a secret."""
    try:
        with open(path, "rb") as file:
            data = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"cannot read the file of {flag}: {error.strerror}") from None
    if len(data) > _FILE_BYTES_MAX:
        raise UsageError(f"the file of {flag} is larger than 512 KiB")
    try:
        text = decode_text(data).strip()
    except NotUtf8 as error:
        raise UsageError(f"the file of {flag}: {error}") from None
    if not text:
        raise UsageError(f"the file of {flag} is empty")
    return "\n".join(text.splitlines()) + "\n"
