"""The types of the daemons' settings: how each is parsed from a flag, a variable or TOML."""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from dray.addresses import parse_host, parse_host_port, parse_host_ports, parse_service_urls
from dray.errors import InvalidRequest
from dray.model import StringMap, string_map
from dray.units import parse_bytes, parse_duration

LABELS_MAX: Final = 100  # labels of one node
TEXT_CHARACTERS_MAX: Final = 4_096
_TRUE_WORDS: Final = ("true", "yes", "on", "1", "t", "y")
_FALSE_WORDS: Final = ("false", "no", "off", "0", "f", "n")


@dataclass(frozen=True, slots=True)
class SettingType:
    """How a setting is parsed, and shown in the help.

    Attributes:
        parse: Takes a string or any value of TOML, and raises `InvalidRequest` for a bad one.
        metavar: What stands for the value in the help; empty: the last word of the name.
        is_repeated: Whether each use of the flag adds a value.
    """

    parse: Callable[[Any], object]
    metavar: str = ""
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class Secret:
    """A string that is never printed."""

    value: str = field(repr=False)

    def get_secret_value(self) -> str:
        """Return the string."""
        return self.value


def make_choice_type(choices: type[enum.Enum]) -> SettingType:
    """Return the type of a setting whose value is a member of an enumeration."""
    words = [member.value for member in choices]

    def parse(value: object) -> enum.Enum:
        if value not in words:
            raise InvalidRequest(f"must be one of {', '.join(words)}")
        return choices(value)

    return SettingType(parse)


def parse_string(value: object) -> str:
    """Return a value that must be a string."""
    if not isinstance(value, str):
        raise InvalidRequest("must be a string")
    return value


def _parse_text(value: object) -> str:
    if len(text := parse_string(value)) > TEXT_CHARACTERS_MAX:
        raise InvalidRequest(f"must have at most {TEXT_CHARACTERS_MAX} characters")
    return text


def _parse_switch(value: object) -> bool:
    if value in (False, True):  # also the numbers 0 and 1
        return bool(value)
    word = str(value).lower()
    if word not in _TRUE_WORDS + _FALSE_WORDS:
        raise InvalidRequest("must be true or false")
    return word in _TRUE_WORDS


def _parse_integer(value: object) -> int:
    if isinstance(value, int):
        return int(value)  # TOML's false is 0
    try:
        return int(re.sub(r"\.0+$", "", str(value).strip()))
    except ValueError:
        raise InvalidRequest("must be an integer") from None


def _parse_duration_s(value: Any) -> float:
    """Read "1m30s"; a plain number is a number of seconds, as the setting's name says."""
    text = str(value).strip()
    if not isinstance(value, int | float) and not text.replace(".", "", 1).isdecimal():
        return parse_duration(text)
    if not math.isfinite(duration_s := float(value)):
        raise InvalidRequest("must be finite")
    return duration_s


def _parse_size_bytes(value: object) -> int:
    return parse_bytes(value.strip()) if isinstance(value, str) else _parse_integer(value)


def _parse_path(value: object) -> Path:
    text = str(value)
    if not text.strip() or "\0" in text:
        raise InvalidRequest("a path must not be empty")
    return Path(text).absolute()


def _parse_labels(value: object) -> StringMap:
    """Read a table, a list of "key=value", or such a list with commas."""
    if isinstance(value, Mapping):
        pairs = [(str(key), str(text)) for key, text in value.items()]
    else:
        parts = value.split(",") if isinstance(value, str) else _to_label_list(value)
        pairs = [_parse_label(str(part)) for part in parts if str(part).strip()]
    if len({key for key, _ in pairs}) != len(pairs):
        raise InvalidRequest("the same label occurs twice")
    if len(pairs) > LABELS_MAX:
        raise InvalidRequest(f"{len(pairs)} labels; the limit is {LABELS_MAX}")
    return string_map(dict(pairs))


def _to_label_list(value: object) -> list[object]:
    if not isinstance(value, list):
        raise InvalidRequest("must be a table or a list of KEY=VALUE")
    return value


def _parse_label(text: str) -> tuple[str, str]:
    key, separator, value = text.strip().partition("=")
    if not separator or not key:
        raise InvalidRequest(f"{text!r} is not KEY=VALUE")
    return key, value


def _join_with_commas(value: object) -> str:
    """Join a list with commas; convert anything else to a string."""
    if isinstance(value, list):
        return ",".join(map(str, value))
    return str(value)


TEXT: Final = SettingType(_parse_text)
SECRET: Final = SettingType(lambda value: Secret(parse_string(value)))
SWITCH: Final = SettingType(_parse_switch)
INTEGER: Final = SettingType(_parse_integer)
DURATION_S: Final = SettingType(_parse_duration_s, "TIME")
SIZE_BYTES: Final = SettingType(_parse_size_bytes, "SIZE")
# A relative path is taken from the working directory at the start.
PATH: Final = SettingType(_parse_path, "PATH")
DIRECTORY: Final = SettingType(_parse_path, "DIR")
LABELS: Final = SettingType(_parse_labels, "K=V", is_repeated=True)
ADDRESS: Final = SettingType(lambda value: parse_host(str(value)), "ADDR")
ADDRESS_AND_PORT: Final = SettingType(lambda value: parse_host_port(str(value)), "ADDR:PORT")
ADDRESSES_AND_PORTS: Final = SettingType(
    lambda value: parse_host_ports(_join_with_commas(value)), "ADDR:PORT[,…]"
)
SERVICE_URLS: Final = SettingType(
    lambda value: parse_service_urls(_join_with_commas(value)), "URL[,URL…]"
)
