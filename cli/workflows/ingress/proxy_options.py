"""Parses the proxy and ACME flags of `dray ingress enable`, and checks the version of Caddy."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ipaddress
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.cluster.ingress import (
    FALLBACK_IMAGE,
    IMAGE,
    PROXY,
    PROXY_ONLY_HEADERS,
)
from dray.errors import DrayError, FailedPrecondition, UsageError
from dray.model import NodeCondition
from dray.names import TaskId
from dray.utils.utf8 import NotUtf8, decode_text
from dray.views import ExecStart, ImageLookup, ImageQuery, IngressSettings, SlotState, TaskTarget

if TYPE_CHECKING:
    from dray.client import Client


NETWORKS_MAX: Final = 256  # per flag
KEPT_HEADERS_MAX: Final = 64
LOOKUP_TIMEOUT_S: Final = 15.0
VERSION_TIMEOUT_S: Final = 10.0
_FLAGS_BY_FIELD: Final = {
    "trusted_proxies": "--trusted-proxies",
    "proxy_protocol_from": "--proxy-protocol",
    "kept_headers": "--keep-headers",
}
_NONE: Final = "none"
_VERSION_BYTES_MAX: Final = 256
_HEADER_NAME_PATTERN: Final = re.compile(r"[a-z0-9._-]{1,64}")
_PROXY_PROTOCOL_VERSION: Final = (2, 8, 0)
_KEPT_HEADERS_VERSION: Final = (2, 11, 5)

_EAB_KEY_BYTES_MAX: Final = 1_024
_EAB_KEY_ID_CHARS_MAX: Final = 256
_BASE64_PATTERN: Final = re.compile(r"[A-Za-z0-9_+/-]{2,}")


def parse_ingress_flags(args: argparse.Namespace) -> dict[str, object]:
    """Return the fields of `IngressSettings` that the command line sets, or raise UsageError."""
    others = {
        "image": "" if args.image == _NONE else args.image,
        "needs_node_label": args.nodes and args.nodes != ["all"],
        "has_access_log": args.access_log,
    }
    given = {name: value for name, value in others.items() if value is not None}
    return {**given, **parse_proxy_flags(args), **parse_acme_flags(args)}


def parse_proxy_flags(args: argparse.Namespace) -> dict[str, tuple[str, ...]]:
    """Return the lists of `IngressSettings` that the command line sets, normalized and sorted.

    Raises:
        UsageError: An address or header name is invalid, or there are too many.
    """
    changes = {}
    for field, flag in _FLAGS_BY_FIELD.items():
        if (values := getattr(args, field)) is None:
            continue
        if values == [_NONE]:
            items: Iterable[str] = ()
        elif field == "kept_headers":
            items = map(_parse_header_name, _split_values(flag, values, KEPT_HEADERS_MAX))
        else:
            items = (
                _parse_network(flag, text) for text in _split_values(flag, values, NETWORKS_MAX)
            )
        changes[field] = tuple(sorted(set(items)))
    return changes


async def choose_default_image(client: Client, note: Callable[[str], None]) -> str:
    """Return the image for new proxies: the tested one, unless only its minor version exists."""
    with contextlib.suppress(DrayError, TimeoutError):  # the pull reports what is wrong
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            nodes = (await client.list_nodes()).nodes
            ready = [node.record.name for node in nodes if node.condition is NodeCondition.READY]
            if (
                ready
                and not await _is_available(client, ready[0], IMAGE)
                and await _is_available(client, ready[0], FALLBACK_IMAGE)
            ):
                note(f"{ready[0]} cannot pull {IMAGE}, so the proxies run {FALLBACK_IMAGE}")
                return FALLBACK_IMAGE
    return IMAGE


async def _is_available(client: Client, node: str, image: str) -> bool:
    """Return whether a node has an image, or finds it in its registry."""
    for in_registry in (False, True):
        query = ImageQuery((ImageLookup(image),), in_registry)
        results = [info async for info in client.inspect_images(node, query, project=PROXY.project)]
        if any(info.image_id or info.digests for info in results):
            return True
    return False


def _split_values(flag: str, values: Sequence[str], count_max: int) -> list[str]:
    """Split a flag's values at commas and white space, as in a provider's list of addresses."""
    items = " ".join(values).replace(",", " ").split()
    if not items:
        raise UsageError(f"{flag} is empty")
    if len(items) > count_max:
        raise UsageError(f"{flag} has {len(items)} values; the limit is {count_max}")
    return items


def _parse_network(flag: str, text: str) -> str:
    try:
        network = ipaddress.ip_network(text)
    except ValueError:
        network = None
    if network is None or "%" in text:  # Caddy rejects IPv6 zones
        raise UsageError(
            f"{flag}: {text!r} is not an IP address or network",
            hint="write it like 192.0.2.7, 192.0.2.0/24 or 2001:db8::/32",
        )
    if not network.prefixlen:
        raise UsageError(
            f"{flag}: {text} would let every client forge its address",
            hint="name only the addresses of the load balancer",
        )
    return str(network)


def _parse_header_name(text: str) -> str:
    name = text.lower()
    hyphenated = name.replace("_", "-").replace(".", "-")
    if _HEADER_NAME_PATTERN.fullmatch(name) is None or name == hyphenated:
        raise UsageError(
            f"--keep-headers: {text!r} is not a header name with an underscore or a dot",
            hint="write it like api_key; other headers are always kept",
        )
    if hyphenated.startswith("x-forwarded-") or hyphenated.title() in (
        "X-Real-Ip",
        *PROXY_ONLY_HEADERS,
    ):
        raise UsageError(f"--keep-headers: with {text}, clients could forge {hyphenated}")
    return name


async def check_caddy_version(client: Client, settings: IngressSettings) -> None:
    """Check the running proxies, or those with the given image; one too old rejects all routes.

    Raises:
        FailedPrecondition: One is too old for the options.
    """
    image = settings.image
    if settings.kept_headers:
        flag, required = "--keep-headers", _KEPT_HEADERS_VERSION
    elif settings.proxy_protocol_from:
        flag, required = "--proxy-protocol", _PROXY_PROTOCOL_VERSION
    else:
        return
    tasks_by_digest = {  # a tag such as caddy:2 may differ between nodes
        task.observed.image_digest: task
        for task in (await client.list_tasks(PROXY.project)).tasks
        if task.state is SlotState.RUNNING and image in ("", task.image) and task.observed
    }
    for task in tasks_by_digest.values():
        version = await _read_caddy_version(client, task.task_id)
        if version is not None and version < required:
            has, needs = (".".join(map(str, numbers)) for numbers in (version, required))
            raise FailedPrecondition(
                f"{flag} needs Caddy {needs} or later, but the proxy on {task.node_name} is {has}",
                hint=f"repeat the command with `--image {IMAGE}`, or with `{flag} none`",
            )


async def _read_caddy_version(client: Client, task_id: TaskId | None) -> tuple[int, ...] | None:
    """Return a proxy's version; None if it does not respond, or is a build without one."""
    start = ExecStart(TaskTarget(task_id, PROXY.project), ("caddy", "version"))
    text = b""
    try:
        async with asyncio.timeout(VERSION_TIMEOUT_S), client.exec(start) as session:
            async for output in session.output():
                text = (text + (output.stdout or b""))[:_VERSION_BYTES_MAX]
    except DrayError, TimeoutError:  # the version is then unknown
        return None
    match = re.match(rb"v?(\d+)\.(\d+)\.(\d+)", text)
    return tuple(map(int, match.groups())) if match else None


def parse_acme_flags(args: argparse.Namespace) -> dict[str, str]:
    """Return the ACME fields of `IngressSettings` that the command line sets.

    Raises:
        UsageError: The URL, the CA file or the external account binding is invalid.
    """
    changes = {
        name: "" if text == _NONE else text
        for name in ("email", "acme_url", "acme_authority", "acme_eab_key_id")
        if (text := getattr(args, name)) is not None
    }
    if (url := changes.get("acme_url")) and not url.startswith("https://"):
        raise UsageError(f"{url!r} is not the address of an ACME server", hint="write https://…")
    key_id, key_file = changes.get("acme_eab_key_id", ""), args.acme_eab_key_file
    if bool(key_id) != (key_file not in (None, _NONE)):
        raise UsageError("--acme-eab-key-id and --acme-eab-key-file go together")
    if len(key_id) > _EAB_KEY_ID_CHARS_MAX or not (key_id.isascii() and key_id.isprintable()):
        raise UsageError(f"--acme-eab-key-id takes up to {_EAB_KEY_ID_CHARS_MAX} ASCII characters")
    if "acme_eab_key_id" in changes or key_file is not None:
        changes["acme_eab_key_id"] = key_id
        changes["acme_eab_key"] = _read_eab_key(key_file) if key_id else ""
    if path := changes.get("acme_authority"):
        changes["acme_authority"] = _read_ca_bundle(Path(path))
    return changes


def _read_ca_bundle(path: Path) -> str:
    try:
        ca_pem = decode_text(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read {path}: {error}") from error
    if not ca_pem.isascii():  # the scheduler's TLS library would refuse it
        raise UsageError(f"{path} has characters that are not ASCII", hint="remove its comments")
    if "BEGIN CERTIFICATE" not in ca_pem:
        raise UsageError(f"{path} holds no certificate in PEM")
    if "PRIVATE KEY" in ca_pem:  # every viewer could read it
        raise UsageError(f"{path} holds a private key", hint="name a file without it")
    return ca_pem


def _read_eab_key(name: str) -> str:
    """Return the key in a file or on standard input, as base64url.

    No message repeats the file's name: a user may have passed the key in its place.
    """
    try:
        with (
            contextlib.nullcontext(sys.stdin.buffer)
            if name == "-"
            else Path(name).open("rb") as file
        ):
            content = file.read(_EAB_KEY_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(
            f"cannot read the file of --acme-eab-key-file: {error.strerror}",
            hint="name a file that holds the key, or - for standard input",
        ) from None
    try:
        key = decode_text(content).strip().rstrip("=")
    except NotUtf8 as error:
        raise UsageError(f"the file of --acme-eab-key-file: {error}") from None
    if len(content) > _EAB_KEY_BYTES_MAX or not _BASE64_PATTERN.fullmatch(key) or len(key) % 4 == 1:
        raise UsageError(
            "the file of --acme-eab-key-file must hold only the HMAC key, in base64url, "
            f"of up to {_EAB_KEY_BYTES_MAX} characters"
        )
    return key.replace("+", "-").replace("/", "_")
