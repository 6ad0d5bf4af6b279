"""Loads the connection settings from the config file, the context, the environment and flags.

    defaults < ~/.config/dray/cli.toml < the context < DRAY_… variables < flags

A context (`dray.contexts.store`) holds both a cluster's address and the user's credentials, so
it applies entirely or not at all: naming another cluster or certificate disables it. A deploy key
in `DRAY_DEPLOY_KEY` takes the place of the context, unless `--context` names one. Where nothing
names a cluster, the login that an import has left on this node applies.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from dray.addresses import HostPort, parse_host_ports
from dray.cluster.ports import API_PORT
from dray.contexts.saved_context import NODE_CONTEXT, SavedContext
from dray.contexts.store import ContextStore, config_directory, has_node_context
from dray.errors import DrayError, UsageError

if TYPE_CHECKING:
    from dray.contexts.key_login import KeyLogin
    from dray.tls import TlsFiles


DEFAULT_HOSTS: Final = (HostPort("127.0.0.1", API_PORT),)
CONFIG_BYTES_MAX: Final = 1_048_576
_LOCAL_TIMEOUT_S: Final = 0.5
_TRUE_WORDS: Final = frozenset({"1", "true", "yes", "on"})
_FALSE_WORDS: Final = frozenset({"0", "false", "no", "off", ""})

# Setting, and the variable that sets it.
_ENV_VARIABLE_BY_SETTING: Final[Mapping[str, str]] = {
    "context": "DRAY_CONTEXT",
    "host": "DRAY_HOST",
    "format": "DRAY_FORMAT",
    "insecure": "DRAY_INSECURE",
    "tls_cert": "DRAY_TLS_CERT",
    "tls_key": "DRAY_TLS_KEY",
    "tls_ca": "DRAY_TLS_CA",
}
_TLS_SETTING_NAMES: Final = ("tls_cert", "tls_key", "tls_ca")
# The variables that choose the cluster or the login.
_SELECTOR_VARIABLES: Final = (
    *("DRAY_DEPLOY_KEY", "DRAY_CONTEXT", "DRAY_HOST", "DRAY_CONFIG"),
    *(_ENV_VARIABLE_BY_SETTING[name] for name in _TLS_SETTING_NAMES),
)
# The current context is named in a separate file.
_CONFIG_FILE_KEYS: Final = _ENV_VARIABLE_BY_SETTING.keys() - {"context"}


@dataclass(frozen=True, slots=True)
class ConnectionSettings:
    """The cluster to connect to, and the credentials for it.

    Attributes:
        hosts: The schedulers to connect to, tried in order; any of them serves the whole API.
        insecure: Whether connections to other hosts may go without TLS.
        tls_cert: The client certificate (PEM). Set together with the next two, or none of them.
        tls_key: Its private key (PEM).
        tls_ca: The CA of the schedulers' certificates (PEM).
        context: The saved context in use, from `dray login`.
        key_login: The deploy key in use; it replaces the context and the TLS files.
        problem: Why the context cannot be used. Only commands that connect raise it, so that the
            others can be used to fix it.
        environment: The whole environment, for the interpolation of Compose files.
    """

    hosts: tuple[HostPort, ...] = DEFAULT_HOSTS
    insecure: bool = False
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_ca: Path | None = None
    context: SavedContext | None = None
    key_login: KeyLogin | None = None
    problem: UsageError | None = None
    environment: tuple[tuple[str, str], ...] = ()

    def __repr__(self) -> str:
        """Return the settings without the environment, which may hold secrets."""
        return f"ConnectionSettings(hosts={self.hosts})"

    @property
    def tls_files(self) -> TlsFiles | None:
        """The files for `dray.tls`, or None for plain text."""
        if self.tls_cert is None or self.tls_key is None or self.tls_ca is None:
            return None
        from dray.tls import TlsFiles

        return TlsFiles(self.tls_cert, self.tls_key, self.tls_ca)

    def has_cluster(self) -> bool:
        """Return whether a cluster is configured, or may listen at the default address. Blocks.

        A plain socket is refused at once; gRPC is slow to import and retries.
        """
        if self.tls_cert or self.problem or self.hosts is not DEFAULT_HOSTS:
            return True
        import socket

        (local,) = self.hosts
        try:
            socket.create_connection((local.host, local.port), _LOCAL_TIMEOUT_S).close()
        except OSError as error:
            return isinstance(error, TimeoutError)  # it may be busy
        return True

    @classmethod
    def load(
        cls, flags: Mapping[str, object], environment: Mapping[str, str] | None = None
    ) -> Self:
        """Return the settings that the flags, the environment and the user's files select.

        Args:
            flags: Parsed flags by name; others and those that are None do not count.
            environment: The environment; None: that of the process.

        Raises:
            UsageError: A value is wrong; the message says which and where it came from.
        """
        environ = os.environ if environment is None else environment  # noqa: TID251 - settings
        from_environment = {
            name: (environ[key], key)
            for name, key in _ENV_VARIABLE_BY_SETTING.items()
            if environ.get(key)
        }
        from_flags = {
            name: (flags[name], f"--{name}")
            for name in _ENV_VARIABLE_BY_SETTING
            if flags.get(name) is not None
        }
        from_file = _read_config_file(environ)
        saved = key_login = None
        if empty := _find_empty_selector(from_flags, environ):
            problem: UsageError | None = empty
        elif environ.get("DRAY_DEPLOY_KEY") and "context" not in from_flags:
            key_login, problem = _load_deploy_key(environ)
        else:
            contexts = ContextStore(config_directory(environ))
            saved, problem = _select_saved_context(from_flags, from_environment, contexts)
            is_named = (from_file | from_environment | from_flags).keys() - {"format"}
            if not (saved or problem or is_named) and has_node_context():
                named = {"context": (NODE_CONTEXT, "")}
                saved, problem = _select_saved_context(named, {}, contexts)
        if key_login is not None:
            hosts = ",".join(map(str, key_login.credential.hosts))
            from_environment.setdefault("host", (hosts, "DRAY_DEPLOY_KEY"))
        if saved is not None:
            from_context = _settings_from_context(saved)
            from_environment = (
                from_environment | from_context
                if "context" in from_flags
                else from_context | from_environment
            )
        values = from_file | from_environment | from_flags
        return cls(
            **_parse_connection_fields(values),
            **cls._parse_extra_fields(values, flags, environ),
            context=saved,
            key_login=key_login,
            problem=problem,
            environment=tuple(sorted(environ.items())),
        )

    @staticmethod
    def _parse_extra_fields(
        _values: Mapping[str, tuple[Any, str]],
        _flags: Mapping[str, object],
        _environment: Mapping[str, str],
        /,
    ) -> dict[str, Any]:
        """Return the fields that a subclass adds; each value comes with the name of its source."""
        return {}


def read_process_environment() -> dict[str, str]:
    """Return the current environment, for the interpolation of Compose files."""
    return dict(os.environ)  # noqa: TID251 - a settings module


def _find_empty_selector(
    from_flags: Mapping[str, tuple[Any, str]], environ: Mapping[str, str]
) -> UsageError | None:
    """Return an error if a flag or variable that would choose the cluster or the login is empty.

    CI systems expand a missing secret to nothing. A saved login must not stand in for it.
    """
    if "context" in from_flags:
        is_empty = not from_flags["context"][0]
        return (
            UsageError("--context is empty", hint="`dray context ls` lists them")
            if is_empty
            else None
        )
    if environ.get("DRAY_DEPLOY_KEY"):  # it names both
        return None
    for variable in _SELECTOR_VARIABLES:
        is_overridden = variable == "DRAY_HOST" and "host" in from_flags
        if environ.get(variable) == "" and not is_overridden:
            hint = f"give it a value, or use a saved login: unset {variable}"
            return UsageError(f"{variable} is set, but empty", hint=hint)
    return None


def _load_deploy_key(environ: Mapping[str, str]) -> tuple[KeyLogin | None, UsageError | None]:
    """Return the environment's deploy key, or why it cannot be used."""
    from dray.access.deploy_key import DeployCredential
    from dray.contexts.key_login import KeyLogin

    for other in ("DRAY_CONTEXT", "DRAY_TLS_CERT"):  # guessing could deploy to the wrong cluster
        if environ.get(other):
            return None, UsageError(f"both DRAY_DEPLOY_KEY and {other} are set", hint="unset one")
    try:
        return KeyLogin(DeployCredential.parse(environ["DRAY_DEPLOY_KEY"]), environ), None
    except DrayError as error:
        return None, UsageError(f"DRAY_DEPLOY_KEY: {error.message}", hint=error.hint)


def _select_saved_context(
    from_flags: Mapping[str, tuple[Any, str]],
    from_environment: Mapping[str, tuple[Any, str]],
    contexts: ContextStore,
) -> tuple[SavedContext | None, UsageError | None]:
    """Return the context that applies, or the error from reading it; neither if none applies."""
    name = from_flags.get("context")
    if name is None and any(name in from_environment for name in _TLS_SETTING_NAMES):
        return None, None
    host = None if name else from_flags.get("host") or from_environment.get("host")
    chosen = str((name or from_environment.get("context") or (contexts.current_name(), ""))[0])
    if not chosen:
        return None, None
    try:
        saved = contexts.read(chosen)
    except UsageError as error:
        return None, None if host else error
    if host and not set(_parse_hosts(host)) & set(saved.hosts):
        return None, None
    return saved, None


def _settings_from_context(saved: SavedContext) -> dict[str, tuple[Any, str]]:
    source = str(saved.directory)
    return {
        "host": ([str(host) for host in saved.hosts], source),
        "tls_cert": (saved.cert_path, source),
        "tls_key": (saved.key_path, source),
        "tls_ca": (saved.ca_path, source),
    }


def _parse_connection_fields(values: Mapping[str, tuple[Any, str]]) -> dict[str, Any]:
    files = {name: _parse_path(values.get(name)) for name in _TLS_SETTING_NAMES}
    if any(files.values()) and not all(files.values()):
        missing = ", ".join(name for name, path in files.items() if path is None)
        raise UsageError(
            f"TLS needs certificate, key and CA: {missing} is not set",
            hint="set DRAY_TLS_CERT, DRAY_TLS_KEY and DRAY_TLS_CA",
        )
    return {
        "hosts": _parse_hosts(values.get("host")),
        "insecure": _parse_boolean("insecure", values.get("insecure")),
        **files,
    }


def _parse_hosts(given: tuple[Any, str] | None) -> tuple[HostPort, ...]:
    if given is None:
        return DEFAULT_HOSTS
    value, source = given
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    try:
        return parse_host_ports(text, API_PORT)
    except DrayError as error:
        raise UsageError(f"{source}: {error.message}", hint=error.hint) from error


def _parse_boolean(name: str, given: tuple[Any, str] | None) -> bool:
    if given is None or isinstance(given[0], bool):
        return given is not None and given[0]
    value, source = given
    text = str(value).lower()
    if text not in _TRUE_WORDS | _FALSE_WORDS:
        raise UsageError(f"{source}: {value!r} is neither true nor false", hint=f"{name}=true")
    return text in _TRUE_WORDS


def _parse_path(given: tuple[Any, str] | None) -> Path | None:
    return Path(str(given[0])).expanduser().absolute() if given and given[0] else None


def _read_config_file(environ: Mapping[str, str]) -> dict[str, tuple[Any, str]]:
    """Return the config file's values, each with the file's path; empty if there is no file."""
    path = Path(environ.get("DRAY_CONFIG") or config_directory(environ) / "cli.toml")
    try:
        with path.open("rb") as file:
            content = file.read(CONFIG_BYTES_MAX + 1)
    except FileNotFoundError:
        if environ.get("DRAY_CONFIG"):
            raise UsageError(f"DRAY_CONFIG: there is no file {path}") from None
        return {}
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from error
    if len(content) > CONFIG_BYTES_MAX:
        raise UsageError(f"{path} is larger than {CONFIG_BYTES_MAX} bytes")
    values = _parse_config_file(path, content)
    unknown = sorted(values.keys() - _CONFIG_FILE_KEYS)
    if unknown:
        known = ", ".join(name for name in _ENV_VARIABLE_BY_SETTING if name in _CONFIG_FILE_KEYS)
        raise UsageError(f"{path}: {', '.join(unknown)}: no such setting", hint=f"one of {known}")
    return {name: (value, str(path)) for name, value in values.items()}


def _parse_config_file(path: Path, content: bytes) -> dict[str, Any]:
    import tomllib

    from dray.utils.utf8 import decode_text

    try:
        return tomllib.loads(decode_text(content))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not TOML: {error}") from error
