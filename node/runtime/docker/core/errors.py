"""Classifies Docker Engine errors by their messages, and decides which can be retried.

The engine responds with a status and a message, and only the message tells the causes apart. The
patterns below match Docker 20.10 to 29 with runc; an unknown message is `OTHER`, or `INVALID` with
status 400. With containerd's image store pulls fail with messages of containerd or the registry.
"""

from __future__ import annotations

import re
from typing import Final

from dray.node.runtime.interface import RefusalKind, Refused

MESSAGE_LENGTH_MAX: Final = 500
# Each layer that starts a container adds its name, which pushes the cause off the screen.
_RUNTIME_PREFIX_PATTERN: Final = re.compile(
    r"^(?:(?:failed to create (?:shim task|task for container)|(?:OCI runtime|runc) create failed"
    r"|unable to start container process|error during container init): )+"
)
_HTTP_BAD_REQUEST: Final = 400
_HTTP_DENIED_STATUSES: Final = (401, 403)

_EXEC_FORMAT_HINT: Final = (
    "the program is for another CPU architecture than this node's, or a script "
    "without a #! line: build the image for this platform, or restrict the service "
    "to nodes with its own"
)

# (pattern, refusal, whether to retry). The first match wins: special cases come first.
_ERROR_PATTERNS: Final[tuple[tuple[str, RefusalKind, bool], ...]] = (
    (r"no space left on device|disk quota exceeded", RefusalKind.DISK_FULL, True),
    (r"does not (match|provide) the specified platform", RefusalKind.WRONG_PLATFORM, False),
    (r"no matching manifest for|no match for platform", RefusalKind.WRONG_PLATFORM, False),
    (r"executable file not found", RefusalKind.COMMAND_NOT_FOUND, False),
    (r'exec: "[^"]*": .*no such file or directory', RefusalKind.COMMAND_NOT_FOUND, False),
    (r"exec \S+: no such file or directory", RefusalKind.COMMAND_NOT_FOUND, False),
    (
        r'exec: "[^"]*": .*(permission denied|is a directory)|exec \S+: permission denied',
        RefusalKind.COMMAND_NOT_EXECUTABLE,
        False,
    ),
    (r"exec format error", RefusalKind.COMMAND_NOT_EXECUTABLE, False),
    (r"bind source path does not exist", RefusalKind.MOUNT_MISSING, False),
    (r"is already in use by container", RefusalKind.NAME_TAKEN, True),
    (r"port is already allocated|ports are not available", RefusalKind.PORT_TAKEN, True),
    (r"(listen|bind)\b.*address already in use", RefusalKind.PORT_TAKEN, True),
    (r"address already in use", RefusalKind.ADDRESS_TAKEN, True),
    (
        r"gathering device information|could not select device driver|unresolvable CDI device",
        RefusalKind.DEVICE_MISSING,
        False,
    ),
    (r"no such volume", RefusalKind.VOLUME_MISSING, False),
    (r"network \S+ not found|no such network", RefusalKind.NETWORK_MISSING, False),
    (r"no such image", RefusalKind.IMAGE_NOT_FOUND, False),
    (
        r"unable to find (user|group)|no matching entries in (passwd|group) file"
        r"|invalid isolation|storage-opt|decoding seccomp profile|^cannot mkdir: .* not a directory"
        r"|sysctl|rlimit|unknown or invalid runtime|is not a shared( or slave)? mount",
        RefusalKind.INVALID,
        False,
    ),
)
# A new container would fail too. It would not on a stale endpoint, which has the old one's name.
_HOST_FAILURE_PATTERN: Final = re.compile(
    r"while mounting volume|mount local volume|volumedriver\.|error mounting \"|mount source"
    r"|logging driver|running (\w+ )?hook|nvidia|cgroup|external connectivity|iptables"
    r"|endpoint(?! with name)|sandbox|containerd\.sock|ttrpc|context deadline|apparmor|selinux"
    r"|cannot allocate memory|resource temporarily unavailable|too many open files",
    re.IGNORECASE,
)

# Before a registry's status.
_HTTP_STATUS_PREFIX: Final = r"\b(?:unexpected (?:http )?status\b.*|parsing http) "

# An image's name or an address, but not "i/o".
_IMAGE_NAME_PATTERN: Final = re.compile(r"\S+/\S{2,}")
# An image may be called "denied" or "eof", so names are removed before these are searched.
_PULL_ERROR_PATTERNS: Final[tuple[tuple[str, RefusalKind, bool], ...]] = (
    (r"no space left on device|disk quota exceeded", RefusalKind.DISK_FULL, True),
    (
        r"no matching manifest for|no match for platform"
        r"|does not (match|provide) the specified platform",
        RefusalKind.WRONG_PLATFORM,
        False,
    ),
    (
        _HTTP_STATUS_PREFIX
        + r"(?:408|425|429|5\d\d)\b|toomanyrequests|too many requests|\brate limit",
        RefusalKind.REGISTRY_UNREACHABLE,
        True,
    ),
    (r"no basic auth credentials", RefusalKind.IMAGE_DENIED, False),
    # Docker Hub gives the same response for missing and private repositories.
    (
        r"repository does not exist|manifest unknown|name unknown",
        RefusalKind.IMAGE_NOT_FOUND,
        False,
    ),
    (
        r"manifest for .* not found|no such image|not found: |unknown blob|"
        + _HTTP_STATUS_PREFIX
        + "404"
        r"|(?s:^unknown: .*\b404 not\b)",  # the page of a proxy, from Docker 25 on
        RefusalKind.IMAGE_NOT_FOUND,
        False,
    ),
    (
        r"unauthorized|authentication required|\bdenied\b|forbidden|"
        + _HTTP_STATUS_PREFIX
        + "40[13]",
        RefusalKind.IMAGE_DENIED,
        False,
    ),
    (r"invalid reference format|cannot parse platform", RefusalKind.INVALID, False),
    (
        r"dial (tcp|unix)|i/o timeout|timeout|connection re(fused|set)|no such host|\beof\b"
        r"|request canceled|server gave http response|x509|tls: |toomanyrequests"
        r"|unexpected http status|server misbehaving|network is unreachable|no route to host",
        RefusalKind.REGISTRY_UNREACHABLE,
        True,
    ),
    (r"\bnot found$", RefusalKind.IMAGE_NOT_FOUND, False),
    (r"^error from registry: ", RefusalKind.REGISTRY_UNREACHABLE, True),
)


def classify_engine_error(status: int, message: str, *, container_id: str = "") -> Refused:
    """Classify the refusal of a create, start or volume call.

    Args:
        status: HTTP status, >= 400.
        container_id: The container of the call, to tell its absence from that of another one that
            it refers to.
    """
    classified = _match_patterns(_ERROR_PATTERNS, message)
    if classified is not None:
        return classified
    text = to_single_line(message)
    if re.search(r"no such container", message, re.IGNORECASE):
        is_own = bool(container_id) and container_id in message
        return Refused(RefusalKind.NOT_FOUND if is_own else RefusalKind.NETWORK_MISSING, text)
    if "is marked for removal" in message:
        return Refused(RefusalKind.NOT_FOUND, text)
    if status == _HTTP_BAD_REQUEST:
        return Refused(RefusalKind.INVALID, text)
    is_host = _HOST_FAILURE_PATTERN.search(message)
    return Refused(RefusalKind.HOST_FAILED if is_host else RefusalKind.OTHER, text)


def classify_pull_error(status: int, message: str) -> Refused:
    """Classify the failure of a pull.

    Args:
        status: HTTP status; 0: the message came during the pull.
        message: The engine's message, which often is the registry's.
    """
    classified = _match_patterns(
        _PULL_ERROR_PATTERNS, message, _IMAGE_NAME_PATTERN.sub("", message)
    )
    if status in _HTTP_DENIED_STATUSES and (classified is None or classified.retryable):
        return Refused(RefusalKind.IMAGE_DENIED, to_single_line(message))
    if classified is not None:
        return classified
    kind = RefusalKind.INVALID if status == _HTTP_BAD_REQUEST else RefusalKind.OTHER
    return Refused(kind, to_single_line(message))


def to_single_line(message: str) -> str:
    """Return a message on one line, without the runtime's wrapping, cut to 500 characters."""
    text = _RUNTIME_PREFIX_PATTERN.sub("", " ".join(message.split())).removesuffix(": unknown")
    return text if len(text) <= MESSAGE_LENGTH_MAX else text[: MESSAGE_LENGTH_MAX - 1] + "…"


def _match_patterns(
    patterns: tuple[tuple[str, RefusalKind, bool], ...], message: str, searched: str = ""
) -> Refused | None:
    """Return the refusal of the first pattern found in a message; `searched` replaces its text."""
    for pattern, refusal, retryable in patterns:
        if re.search(pattern, searched or message, re.IGNORECASE):
            return Refused(refusal, _add_exec_format_hint(message), retryable)
    return None


def _add_exec_format_hint(message: str) -> str:
    """Return a message on one line, with a hint for "exec format error"."""
    if "exec format error" not in message:
        return to_single_line(message)
    return to_single_line(f"{message} ({_EXEC_FORMAT_HINT})")
