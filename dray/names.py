"""Validates and formats names and ids.

User-chosen names (nodes, networks …) become DNS labels, so they follow RFC 1123: lower-case
letters, digits and hyphens, 1 to 63 characters, no hyphen at either end. Project and service names
follow Compose. A project name is used as a label unchanged, underscores included, so that no two
projects collide in DNS; a service name is mapped to a label by `dns_label`.

Ids are 128 random bits, written as 26 lower-case base-32 characters (RFC 4648 alphabet) and sent as
16 bytes. This module draws no randomness: code that needs new ids receives an `IdFactory`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NewType, Protocol

from dray.errors import InvalidRequest

ClusterId = NewType("ClusterId", str)
NodeId = NewType("NodeId", str)
TaskId = NewType("TaskId", str)
SchedulerId = NewType("SchedulerId", str)
RequestId = NewType("RequestId", str)

DOCKER_NETWORK: Final = "dray"  # of each engine: the one network that tasks are attached to
GUEST_DRIVER: Final = "dray"  # of the Docker networks through which plain containers join
GUEST_PROJECT: Final = "dray-guests"  # under which gossip publishes those containers
DNS_LABEL_LENGTH_MAX: Final = 63  # RFC 1035, section 2.3.4
ID_BYTES: Final = 16  # 128 bits, so random ids do not collide
ID_LENGTH: Final = 26  # ceil(128 / 5) base-32 characters

_DNS_LABEL_PATTERN = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_PROJECT_NAME_PATTERN = re.compile(
    r"[a-z0-9][a-z0-9_-]{0,62}"
)  # the Compose Specification's, and its length
_SERVICE_NAME_PATTERN = re.compile(
    r"[a-zA-Z0-9._-]+"
)  # the Compose Specification's pattern of service names
_JOB_RUN_NAME_PATTERN = re.compile(r"(.+)-run-([1-9][0-9]*)")
_BASE32_ALPHABET: Final = "abcdefghijklmnopqrstuvwxyz234567"
_BASE32_TO_INT_DIGITS: Final = str.maketrans(_BASE32_ALPHABET, "0123456789abcdefghijklmnopqrstuv")
# Two characters at a time; ids are made and read by the million.
_BASE32_CHARACTER_PAIRS: Final = [
    high + low for high in _BASE32_ALPHABET for low in _BASE32_ALPHABET
]
_PAIR_BIT_SHIFTS: Final = tuple(range(120, -1, -10))
_ID_PATTERN = re.compile(
    r"[a-z2-7]{25}[aeimquy4]"
)  # the last character carries 3 bits: 128 = 25 * 5 + 3


class IdFactory(Protocol):
    """A source of new ids, passed as an argument so that tests control it."""

    def new(self) -> str:
        """Return an id that was not returned before."""
        ...


class RandomIds:
    """An `IdFactory` over a source of random bits.

    A seeded generator in tests, `secrets.randbits` in daemons.
    """

    def __init__(self, random_bits: Callable[[int], int]) -> None:
        """Draw the bits of every id from `random_bits(count)`, an integer of `count` bits."""
        self._random_bits = random_bits

    def new(self) -> str:
        """Return a new id in its text form."""
        return id_text(self._random_bits(ID_BYTES * 8).to_bytes(ID_BYTES, "big"))


def id_text(raw: bytes) -> str:
    """Return the text form of a 16-byte id.

    Raises:
        InvalidRequest: `raw` is not 16 bytes long.
    """
    if len(raw) != ID_BYTES:
        raise InvalidRequest(f"an id has {ID_BYTES} bytes, this one has {len(raw)}")
    value = (
        int.from_bytes(raw, "big") << 2
    )  # 128 = 25 * 5 + 3 bits: the last character has two more
    return "".join([_BASE32_CHARACTER_PAIRS[value >> shift & 1023] for shift in _PAIR_BIT_SHIFTS])


def id_bytes(text: str) -> bytes:
    """Return the 16 bytes of an id in its text form.

    Raises:
        InvalidRequest: `text` is not the text form of an id.
    """
    if not is_id(text):
        raise InvalidRequest(
            f"{text[: ID_LENGTH * 2]!r} is not an id: ids have {ID_LENGTH} characters of a-z and "
            "2-7"
        )
    return (int(text.translate(_BASE32_TO_INT_DIGITS), 32) >> 2).to_bytes(ID_BYTES, "big")


def is_id(text: str) -> bool:
    """Return whether `text` is the text form of an id; every id has exactly one."""
    return _ID_PATTERN.fullmatch(text) is not None


def check_label(name: str, what: str) -> str:
    """Return `name` if it is a DNS label.

    Args:
        name: The name to check.
        what: What is being named, for the message: "project", "node" …

    Raises:
        InvalidRequest: With what is wrong and a name that would do.
    """
    if _DNS_LABEL_PATTERN.fullmatch(name) is not None:
        return name
    raise _invalid_name_error(
        name, what, "may contain only a-z, 0-9 and hyphens, and must not start or end with a hyphen"
    )


def _invalid_name_error(name: str, what: str, rule: str) -> InvalidRequest:
    """Build the error for an invalid name; `rule` is cited unless it is empty or too long."""
    shown = name if len(name) <= DNS_LABEL_LENGTH_MAX else name[:DNS_LABEL_LENGTH_MAX] + "…"
    if len(name) > DNS_LABEL_LENGTH_MAX:
        problem = f"has {len(name)} characters; the limit is {DNS_LABEL_LENGTH_MAX}"
    else:
        problem = rule if name else "is empty"
    suggestion = dns_label(name)
    hint = f"try {suggestion!r}" if suggestion and suggestion != name else "choose another name"
    return InvalidRequest(f"{what} name {shown!r} {problem}", hint=hint, context={"name": shown})


def is_project_name(name: str) -> bool:
    """Return whether a project can have a name: one that Compose allows, of 63 characters."""
    return _PROJECT_NAME_PATTERN.fullmatch(name) is not None


def check_project_name(name: str) -> str:
    """Return `name` if it can be a project's.

    Raises:
        InvalidRequest: With what is wrong and a name that would do.
    """
    if is_project_name(name):
        return name
    raise _invalid_name_error(
        name, "project", "may contain only a-z, 0-9, - and _, and must start with a letter or digit"
    )


def check_service_name(name: str) -> str:
    """Return `name` if Compose allows it for a service and it maps to a DNS label.

    Raises:
        InvalidRequest: With what is wrong.
    """
    shown = name if len(name) <= DNS_LABEL_LENGTH_MAX else name[:DNS_LABEL_LENGTH_MAX] + "…"
    if len(name) > DNS_LABEL_LENGTH_MAX:
        problem = f"has {len(name)} characters; the limit is {DNS_LABEL_LENGTH_MAX}"
    elif _SERVICE_NAME_PATTERN.fullmatch(name) is None:
        problem = "may contain only letters, digits, '._-'"
    elif not dns_label(name):
        problem = "needs a letter or digit"
    else:
        return name
    raise InvalidRequest(
        f"service name {shown!r} {problem}", hint="rename the service", context={"name": shown}
    )


def format_default_hostname(service: str, slot: int) -> str:
    """Return the host name of a slot's containers, unless their service sets one."""
    return f"{dns_label(service)}-{slot}"[-63:].lstrip("-")


def dns_label(name: str) -> str:
    """Return the DNS label that stands for `name`.

    Lower case, other characters as hyphens, cut to 63.

    Returns "" when nothing is left. Two names can map to one label, so uniqueness checks must
    compare labels.
    """
    label = re.sub(r"[^a-z0-9-]+", "-", name.lower()).strip("-")
    return label[:DNS_LABEL_LENGTH_MAX].rstrip("-")


def pre_start_name(service: str, number: int) -> str:
    """Return the name of the job that is a step of a service's `pre_start`."""
    suffix = f"-pre-start-{number}"
    return service[: DNS_LABEL_LENGTH_MAX - len(suffix)] + suffix


def run_name(service: str, number: int) -> str:
    """Return the service name of one run of a job: `backup-run-17`."""
    suffix = f"-run-{number}"
    return service[: DNS_LABEL_LENGTH_MAX - len(suffix)] + suffix


def job_of_run(name: str) -> str:
    """Return the job name within a run's name, or "" if it is not the name of a run.

    This is a heuristic: long names are truncated, and an ordinary service may have such a name.
    """
    match = _JOB_RUN_NAME_PATTERN.fullmatch(name)
    return match[1] if match else ""


def is_run_of(name: str, service: str) -> bool:
    """Return whether a name is that of a run of the service; an ordinary service may match too."""
    match = _JOB_RUN_NAME_PATTERN.fullmatch(name)
    return match is not None and run_name(service, int(match[2])) == name


def slot_name(service: str, slot: int) -> str:
    """Return the display name of a slot: `web.1`."""
    return f"{service}.{slot}"
