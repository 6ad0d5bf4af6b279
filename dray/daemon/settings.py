"""Loads a daemon's settings from a TOML file, environment variables and flags.

Each daemon has one frozen settings object, built from five sources in increasing precedence:

    defaults < TOML file < <program>.env beside it < DRAY_<PROGRAM>_… variables < flags

Nothing else reads the environment. Keys that no setting has are errors in every source, so that a
misspelt one never goes unnoticed. Every message names the setting, the value, where it came from
and what is allowed; all that is wrong is reported at once.

A validation library would add 15 MiB to a manager, and could not say where a value came from.
The CLI has separate settings (`dray.cli.base.settings`).
"""

from __future__ import annotations

import argparse
import difflib
import enum
import os
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path
from typing import Any, ClassVar, Final, NoReturn, Self

from dray.daemon.log import LogFormat, LogLevel
from dray.daemon.setting_types import PATH, SECRET, SWITCH, Secret, SettingType, make_choice_type
from dray.errors import DrayError, InvalidRequest
from dray.tls import TlsFiles
from dray.units import format_bytes, format_duration
from dray.utils.environment_file import read_environment_file
from dray.utils.utf8 import decode_text

CONFIG_FILE_BYTES_MAX: Final = 1_048_576
_REDACTED_TEXT: Final = "<hidden>"


@dataclass(frozen=True, slots=True)
class Setting:
    """The declaration of one setting.

    Attributes:
        type: How its value is parsed.
        description: What it does, the trade-off and the danger.
        default: `MISSING` if it is required.
        at_least: The lowest allowed number.
        at_most: The highest allowed number.
        flag: Empty: `--` and the setting's name with hyphens.
    """

    type: SettingType
    description: str
    default: object
    at_least: float | None = None
    at_most: float | None = None
    flag: str = ""


@dataclass(frozen=True, slots=True)
class EffectiveSetting:
    """The effective value of one setting, and its source.

    Attributes:
        name: Its name, as the file has it.
        value: Its value as text, in the unit that suits it; secrets are hidden.
        source: "default", a file's path, a variable's name or a flag.
        doc: What it does.
    """

    name: str
    value: str
    source: str
    doc: str


class SettingsConflict(InvalidRequest):
    """Settings contradict each other; `load` adds where each of them came from."""

    def __init__(self, names: Sequence[str], text: str) -> None:
        super().__init__(text)
        self.names = names


def declare(
    kind: SettingType,
    default: object = MISSING,
    *,
    description: str,
    at_least: float | None = None,
    at_most: float | None = None,
    flag: str = "",
) -> Any:
    """Return the field of a dataclass for a `Setting`."""
    setting = Setting(kind, description, default, at_least, at_most, flag)
    return field(default=default, metadata={Setting: setting})


@dataclass(frozen=True, kw_only=True)
class DaemonSettings:
    """Base class of daemon settings: loading, and the logging and TLS options.

    A subclass sets `program`, declares its settings, and checks their relations in `__post_init__`.
    Secrets have no flag: other users of the host see command lines.
    """

    program: ClassVar[str] = ""
    _sources_by_setting: Mapping[str, str] = field(default_factory=dict, repr=False)

    log_level: LogLevel = declare(
        make_choice_type(LogLevel),
        LogLevel.INFO,
        description="Lowest level to log: debug, info, warning or error.",
    )
    log_format: LogFormat = declare(
        make_choice_type(LogFormat),
        LogFormat.AUTO,
        description="json, pretty (human-readable), or auto: pretty on a terminal, otherwise json.",
    )
    tls_cert: Path | None = declare(
        PATH,
        None,
        description="Certificate of this daemon (PEM), together with tls_key and tls_ca.",
    )
    tls_key: Path | None = declare(PATH, None, description="Private key of tls_cert (PEM).")
    tls_ca: Path | None = declare(
        PATH, None, description="CA that must have signed the peer's certificate (PEM)."
    )
    insecure: bool = declare(
        SWITCH,
        False,
        description="Allow gRPC without TLS on non-loopback addresses. Danger: anyone who can "
        "reach the port controls the cluster. Only for networks that you trust.",
    )

    def __post_init__(self) -> None:
        names = ("tls_cert", "tls_key", "tls_ca")
        given = [getattr(self, name) is not None for name in names]
        if any(given) and not all(given):
            raise SettingsConflict(names, "TLS needs all three: certificate, key and CA")

    @property
    def tls_files(self) -> TlsFiles | None:
        """The files for `dray.tls`, or None for plain text."""
        if self.tls_cert is None or self.tls_key is None or self.tls_ca is None:
            return None
        return TlsFiles(self.tls_cert, self.tls_key, self.tls_ca)

    @classmethod
    def list_settings(cls) -> dict[str, Setting]:
        """Return the settings by name, in the order of their declaration."""
        return {item.name: item.metadata[Setting] for item in fields(cls) if item.metadata}

    @classmethod
    def load(
        cls,
        arguments: Sequence[str],
        environment: Mapping[str, str] | None = None,
        *,
        default_file: Path | None = None,
    ) -> Self:
        """Return the settings of this process.

        Args:
            arguments: The command line after the program's name.
            environment: The environment; None: that of the process.
            default_file: Read when no other file is named, if it exists; None:
                `/etc/dray/<program>.toml`.

        Raises:
            InvalidRequest: With everything that is wrong.
            SystemExit: After printing the help that `--help` asked for.
        """
        environ = os.environ if environment is None else environment  # noqa: TID251 - settings
        flags = vars(cls._parser().parse_args(list(arguments)))
        variables = cls._read_variables(environ, "the environment")
        named = flags.pop("config", None) or variables.pop("config", None)
        fallback = default_file or Path(f"/etc/dray/{cls.program}.toml")
        # systemd passes this file's variables on, but a shell and `dray daemon` do not.
        unit_file = Path(named or fallback).parent / f"{cls.program}.env"
        unit_variables = cls._read_variables(read_environment_file(unit_file), str(unit_file))
        named = named or unit_variables.pop("config", None)
        file = Path(named) if named else (fallback if fallback.is_file() else None)
        layers: list[tuple[Mapping[str, Any], Callable[[str], str]]] = [
            (cls._read_file(file) if file else {}, lambda _name: str(file)),
            (unit_variables, lambda _name: str(unit_file)),
            (variables, cls.variable_of),
            (flags, cls.flag_of),
        ]
        values: dict[str, Any] = {}
        sources: dict[str, str] = {}
        for layer, source_of in layers:
            values |= layer
            sources |= {name: source_of(name) for name in layer}
        return cls._checked(values, sources)

    @classmethod
    def _checked(cls, values: dict[str, Any], sources: dict[str, str]) -> Self:
        parsed: dict[str, Any] = {}
        problems: dict[str, str] = {}
        for name, setting in cls.list_settings().items():
            if name in values:
                try:
                    parsed[name] = _parse_value(name, setting, values[name])
                except DrayError as error:
                    given = _REDACTED_TEXT if setting.type is SECRET else repr(values[name])
                    problems[name] = f"{name}: {error} ({_truncate(given)} from {sources[name]})"
            elif setting.default is MISSING:
                options = f"{cls.flag_of(name)}, {cls.variable_of(name)}"
                problems[name] = f"{name} is not set: give {options}"
        if problems:
            raise InvalidRequest(
                "; ".join(problems.values()), context={"field": ",".join(problems)}
            )
        try:
            return cls(**parsed, _sources_by_setting=sources)
        except SettingsConflict as conflict:
            origins = [f"{name} from {sources.get(name, 'default')}" for name in conflict.names]
            raise InvalidRequest(f"{conflict} ({', '.join(origins)})") from None

    def describe(self) -> tuple[EffectiveSetting, ...]:
        """Return every setting with its value and where it came from, secrets hidden."""
        return tuple(
            EffectiveSetting(
                name,
                _format_value(name, getattr(self, name)),
                self._sources_by_setting.get(name, "default"),
                setting.description,
            )
            for name, setting in self.list_settings().items()
        )

    @classmethod
    def variable_of(cls, name: str) -> str:
        """Return the environment variable of a setting."""
        return f"DRAY_{cls.program}_{name}".upper()

    @classmethod
    def flag_of(cls, name: str) -> str:
        """Return the flag of a setting."""
        return cls.list_settings()[name].flag or "--" + name.replace("_", "-")

    @classmethod
    def _read_variables(cls, environ: Mapping[str, str], source: str) -> dict[str, Any]:
        fields_by_variable = {
            cls.variable_of(name): name for name in (*cls.list_settings(), "config")
        }
        prefix = cls.variable_of("")
        given = [name for name in environ if name.startswith(prefix)]
        _reject_unknown_settings(given, fields_by_variable, source)
        return {fields_by_variable[name]: environ[name] for name in given}

    @classmethod
    def _read_file(cls, path: Path) -> dict[str, Any]:
        try:
            with path.open("rb") as file:
                content = file.read(CONFIG_FILE_BYTES_MAX + 1)
        except OSError as error:
            raise InvalidRequest(f"cannot read {path}: {error.strerror}") from error
        if len(content) > CONFIG_FILE_BYTES_MAX:
            raise InvalidRequest(f"{path} is larger than {CONFIG_FILE_BYTES_MAX} bytes")
        try:
            values = tomllib.loads(decode_text(content))
        except (ValueError, RecursionError) as error:
            raise InvalidRequest(f"{path} is not TOML: {error}") from error
        _reject_unknown_settings(values, cls.list_settings(), str(path))
        return values

    @classmethod
    def _parser(cls) -> argparse.ArgumentParser:
        parser = _RaisingArgumentParser(
            prog=f"dray {cls.program} run",
            description=(cls.__doc__ or "").partition("\n")[0],
            epilog=(
                "Settings can also be in the TOML file or in variables such as "
                f"{cls.variable_of('log_level')}. Flags take precedence over variables, and "
                "variables over the file."
            ),
            argument_default=argparse.SUPPRESS,
            allow_abbrev=False,
        )
        parser.add_argument(
            "--config", metavar="FILE", help=f"TOML file; default /etc/dray/{cls.program}.toml"
        )
        for name, setting in cls.list_settings().items():
            if setting.type is not SECRET:
                _add_flag(parser, cls.flag_of(name), name, setting)
        return parser


class _RaisingArgumentParser(argparse.ArgumentParser):
    """An argument parser that raises errors instead of exiting."""

    def error(self, message: str) -> NoReturn:
        """Raise what is wrong with the command line."""
        raise InvalidRequest(message, hint=f"see `{self.prog} --help`")


def _add_flag(parser: argparse.ArgumentParser, flag: str, name: str, setting: Setting) -> None:
    text = setting.description.replace("%", "%%")
    if setting.default is MISSING:
        text += " Required."
    elif setting.default:
        text += f" Default {_format_value(name, setting.default)}."
    if setting.type is SWITCH:
        parser.add_argument(flag, dest=name, action=argparse.BooleanOptionalAction, help=text)
        return
    action = "append" if setting.type.is_repeated else "store"
    metavar = setting.type.metavar or name.rpartition("_")[2].upper()
    parser.add_argument(flag, dest=name, action=action, metavar=metavar, help=text)


def _reject_unknown_settings(given: Iterable[str], known: Iterable[str], source: str) -> None:
    names = list(known)
    unknown = [name for name in given if name not in names]
    if not unknown:
        return
    close = difflib.get_close_matches(unknown[0], names, n=1)
    raise InvalidRequest(
        f"{source}: {', '.join(sorted(unknown))}: no such setting",
        hint=f"did you mean {close[0]}?" if close else "see --help for all settings",
        context={"field": unknown[0]},
    )


def _parse_value(name: str, setting: Setting, given: object) -> object:
    """Parse a value and check its bounds, which an error gives in the setting's own unit."""
    value: Any = setting.type.parse(given)
    if setting.at_least is not None and value < setting.at_least:
        raise InvalidRequest(f"must be at least {_format_value(name, setting.at_least)}")
    if setting.at_most is not None and value > setting.at_most:
        raise InvalidRequest(f"must be at most {_format_value(name, setting.at_most)}")
    return value


def _truncate(text: str) -> str:
    return text if len(text) <= 100 else text[:99] + "…"


def _format_value(name: str, value: object) -> str:
    """Format a value; the suffix of the setting's name gives the unit."""
    match value:
        case None:
            return ""
        case Secret():
            return _REDACTED_TEXT
        case bool():
            return "true" if value else "false"
        case enum.Enum():
            return str(value.value)
        case int() | float() if name.endswith("_s"):
            return format_duration(float(value))
        case int() if name.endswith("_bytes"):
            return format_bytes(value)
        case tuple():
            return ",".join("=".join(i) if isinstance(i, tuple) else str(i) for i in value)
        case _:
            return str(value)
