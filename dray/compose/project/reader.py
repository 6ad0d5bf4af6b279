"""Provides typed access to a canonical config, and tracks which values were never read.

A `ConfigCursor` is a value with its key path. Reading it marks the path as read in the
`ConversionState`, the state that all cursors of one conversion share, where errors are also
recorded with their positions. `ConversionState.find_unread_paths` finds values that the conversion
never read and would have silently dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

from dray.compose.types import PROBLEMS_MAX, KeyPath, Position, Problem, format_key_path
from dray.errors import DrayError
from dray.model import StringMap, string_map
from dray.units import parse_bytes, parse_cpus, parse_duration

_INT64_MAX: Final = 2**63 - 1  # int64 on the wire and in Docker's API


class CanonicalView(Protocol):
    """The parts of a canonical config that the conversion needs.

    Attributes:
        config: The normalised project: plain dicts, lists and scalars in Docker Compose's shape.
        contents: Content of configs and secrets by path, `("configs", key)`. One that is neither
            here nor external could not be read.
        environments: Variables that a service's `env_file` gives it, by the service's name; its
            `environment` wins over them.
        skipped_contents: Entries of inactive profiles that would need a key or a command.
        read_failures: The reason and a hint for each entry whose file exists, but was not read.
    """

    @property
    def config(self) -> Mapping[str, object]: ...  # noqa: D102

    @property
    def contents(self) -> Mapping[KeyPath, bytes]: ...  # noqa: D102

    @property
    def environments(self) -> Mapping[str, Mapping[str, str | None]]: ...  # noqa: D102

    @property
    def skipped_contents(self) -> frozenset[KeyPath]: ...  # noqa: D102

    @property
    def read_failures(self) -> Mapping[KeyPath, tuple[str, str]]: ...  # noqa: D102

    def position_of(self, path: KeyPath) -> Position | None:
        """Return the source position of a path, or of its nearest ancestor."""
        ...


@dataclass(slots=True)
class ConversionState:
    """The state of one conversion: the paths that were read, and the errors and warnings.

    Attributes:
        canonical: What is converted.
        dropped_paths: Paths to leave out, as if the file did not have them.
        read_paths: Paths that were read; everything below such a path counts as read.
        error_paths: Paths that have a fault or a problem.
        error_paths_and_ancestors: Those paths, and all above them.
        deploy_errors: Settings that dray can never apply: contradictions, unsupported values, or
            wrong types (as in an uninterpolated file).
        load_errors: Errors below `x-dray`.
        ignored_key_warnings: What has no effect because of something else in the file.
    """

    canonical: CanonicalView
    dropped_paths: frozenset[KeyPath] = frozenset()
    read_paths: set[KeyPath] = field(default_factory=set)
    error_paths: set[KeyPath] = field(default_factory=set)
    error_paths_and_ancestors: set[KeyPath] = field(default_factory=set)
    deploy_errors: list[Problem] = field(default_factory=list)
    load_errors: list[Problem] = field(default_factory=list)
    ignored_key_warnings: list[Problem] = field(default_factory=list)

    def make_problem(self, path: KeyPath, message: str, hint: str = "") -> Problem:
        """Return a problem with the position of a path."""
        return Problem(self.canonical.position_of(path), format_key_path(path), message, hint)

    @property
    def has_too_many_errors(self) -> bool:
        """Whether the limit of reported errors is reached."""
        return len(self.load_errors) >= PROBLEMS_MAX

    def is_dropped(self, path: KeyPath) -> bool:
        """Return whether a path, or one above it, is left out."""
        return any(path[:length] in self.dropped_paths for length in range(1, len(path) + 1))

    def has_error_at(self, path: KeyPath) -> bool:
        """Return whether a path, or one above it, has a fault or a problem."""
        return any(path[:length] in self.error_paths for length in range(1, len(path) + 1))

    def record_error_path(self, path: KeyPath) -> None:
        """Record that a path has a fault or a problem."""
        self.error_paths.add(path)
        self.error_paths_and_ancestors.update(path[:length] for length in range(len(path) + 1))

    def find_unread_paths(self, value: object, path: KeyPath = ()) -> Iterator[KeyPath]:
        """Yield the path of every unread scalar below `path`."""
        if path in self.read_paths or path in self.dropped_paths:
            return
        if isinstance(value, dict):
            for key, child in value.items():
                yield from self.find_unread_paths(child, (*path, key))
        elif isinstance(value, list):
            for index, child in enumerate(value):
                yield from self.find_unread_paths(child, (*path, index))
        elif value is not None:
            yield path


@dataclass(slots=True, eq=False, repr=False)
class ConfigCursor:
    """A cursor at one key path of the config; its value is None when absent or null.

    One is created for every possible key, so it is small and builds its path on demand.
    """

    state: ConversionState
    value: object
    _parent: ConfigCursor | None = None
    _key_or_index: str | int = ""

    @property
    def path(self) -> KeyPath:
        """The key path from the root."""
        steps: list[str | int] = []
        cursor = self
        while cursor._parent is not None:
            steps.append(cursor._key_or_index)
            cursor = cursor._parent
        return tuple(reversed(steps))

    @property
    def name(self) -> str:
        """The last key of the path."""
        return str(self._key_or_index)

    def child(self, *steps: str) -> ConfigCursor:
        """Return the cursor at these nested keys; its value is None if one is absent."""
        cursor, state = self, self.state
        for step in steps:
            value = cursor.value
            cursor = ConfigCursor(
                state, value.get(step) if isinstance(value, dict) else None, cursor, step
            )
        if state.dropped_paths and cursor.value is not None and state.is_dropped(cursor.path):
            cursor.value = None
        return cursor

    def has_any_key(self, keys: frozenset[str]) -> bool:
        """Return whether one of the keys is there: most services have few of the many."""
        return isinstance(self.value, dict) and not keys.isdisjoint(self.value)

    def with_value(self, value: object) -> ConfigCursor:
        """Mark this as read, and return a cursor at the same path with another value."""
        self.mark_as_read()
        return ConfigCursor(self.state, value, self._parent, self._key_or_index)

    @property
    def is_set(self) -> bool:
        """Whether the value is present and not null."""
        return self.value is not None

    def report_deploy_error(self, message: str, hint: str = "") -> None:
        """Record that this value cannot be applied: the file loads, but `dray up` refuses it."""
        self.state.record_error_path(self.path)
        self.state.deploy_errors.append(self.state.make_problem(self.path, message, hint))

    def report_load_error(self, message: str, hint: str = "") -> None:
        """Record that this value is invalid, which rejects the file."""
        self.state.record_error_path(self.path)
        self.state.load_errors.append(self.state.make_problem(self.path, message, hint))

    def report_ignored(self, reason: str) -> None:
        """Count this as read, and note why it has no effect."""
        self.mark_as_read()
        self.state.ignored_key_warnings.append(
            self.state.make_problem(self.path, f"has no effect: {reason}")
        )

    def mark_as_read(self) -> None:
        """Count this and everything below it as read."""
        if self.value is not None:
            self.state.read_paths.add(self.path)

    # ---- containers ----------------------------------------------------------------------------

    def entries(self) -> list[tuple[str, ConfigCursor]]:
        """Return the entries of a mapping, sorted by key."""
        value = self.value
        if isinstance(value, dict):
            children = [
                (str(key), ConfigCursor(self.state, value[key], self, str(key)))
                for key in sorted(value, key=str)
            ]
            dropped = self.state.dropped_paths
            return (
                [child for child in children if child[1].path not in dropped]
                if dropped
                else children
            )
        if value is not None:
            self.report_deploy_error("must be a mapping")
        return []

    def items(self) -> list[ConfigCursor]:
        """Return the items of a list, in order."""
        value = self.value
        if isinstance(value, list):
            children = [
                ConfigCursor(self.state, item, self, index) for index, item in enumerate(value)
            ]
            dropped = self.state.dropped_paths
            return (
                [child for child in children if child.path not in dropped] if dropped else children
            )
        if value is not None:
            self.report_deploy_error("must be a list")
        return []

    # ---- scalars -------------------------------------------------------------------------------

    def as_str(self, default: str = "") -> str:
        """Return text; numbers are taken as they are written."""
        if self.value is None:
            return default
        self.mark_as_read()
        if isinstance(self.value, bool):
            return "true" if self.value else "false"
        if isinstance(self.value, str | int | float):
            return str(self.value)
        self.report_deploy_error("must be a string")
        return default

    def as_bool(self, default: bool = False) -> bool:
        """Return a boolean."""
        return default if (value := self.as_optional_bool()) is None else value

    def as_optional_bool(self) -> bool | None:
        """Return a boolean, or None when it is absent."""
        self.mark_as_read()
        if self.value is None or isinstance(self.value, bool):
            return self.value
        if isinstance(self.value, str) and self.value.lower() in ("true", "false"):
            return self.value.lower() == "true"
        self.report_deploy_error(f"must be true or false, not {self.value!r}")
        return None

    def as_int(self, default: int = 0) -> int:
        """Return an integer."""
        return default if (value := self.as_optional_int()) is None else value

    def as_optional_int(self) -> int | None:
        """Return an integer of at most 63 bits, or None when it is absent."""
        self.mark_as_read()
        value = self.value
        if value is None:
            return None
        if isinstance(value, float) and value.is_integer():
            value = int(value)
        if isinstance(value, str) and value.lstrip("+-").isdecimal() and len(value) <= 20:
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int):
            self.report_deploy_error(f"must be an integer, not {self.value!r}")
            return None
        if abs(value) > _INT64_MAX:
            self.report_deploy_error("is larger than 2^63-1")
            return None
        return value

    def as_float(self, default: float = 0.0) -> float:
        """Return a float."""
        self.mark_as_read()
        if self.value is None:
            return default
        try:
            if not isinstance(self.value, bool):
                return float(self.value)  # type: ignore[arg-type]
        except TypeError, ValueError:  # reported below
            pass
        self.report_deploy_error(f"must be a number, not {self.value!r}")
        return default

    def as_optional_size_bytes(self) -> int | None:
        """Return a size in bytes; -1 (Docker's "unlimited") is passed on."""
        text = self.as_str()
        if not self.is_set:
            return None
        return -1 if text == "-1" else self._parse_quantity(parse_bytes, text)

    def as_optional_cpu_millis(self) -> int | None:
        """Return a number of CPUs in thousandths."""
        text = self.as_str()
        return self._parse_quantity(parse_cpus, text) if self.is_set else None

    def as_duration_s(self, default: float = 0.0) -> float:
        """Return a duration in seconds."""
        return default if (value := self.as_optional_duration_s()) is None else value

    def as_optional_duration_s(self) -> float | None:
        """Return a duration in seconds, or None when it is absent."""
        text = self.as_str()
        return self._parse_quantity(parse_duration, text) if self.is_set else None

    def _parse_quantity[Number: (int, float)](
        self, parse: Callable[[str], Number], text: str
    ) -> Number | None:
        try:
            return parse(text)
        except DrayError as error:
            self.report_deploy_error(error.message, error.hint)
            return None

    # ---- lists and maps of strings -------------------------------------------------------------

    def as_strings(self) -> tuple[str, ...]:
        """Return a list of strings; a single string counts as a list of one."""
        if isinstance(self.value, str):
            return (self.as_str(),)
        if self.value is None:
            return ()
        return tuple(item.as_str() for item in self.items())

    def as_optional_strings(self) -> tuple[str, ...] | None:
        """Return a list of strings, or None when it is absent."""
        return self.as_strings() if self.is_set else None

    def as_string_map(self) -> StringMap:
        """Return a map of strings."""
        if self.value is None:
            return ()
        return string_map({key: value.as_str() for key, value in self.entries()})
