"""Reads this host's registry credentials in the same way as the Docker CLI.

The first source with an entry wins: DOCKER_AUTH_CONFIG, the registry's or the default credential
helper, then `auths` in Docker's `config.json`. The `docker` SDK matches registries, decodes entries
and speaks the helpers' protocol; it is imported only if there are logins. Its own loader is not
used: that ignores DOCKER_AUTH_CONFIG and unreadable files, drops `registrytoken`, and fails for all
registries if one entry is malformed.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

from dray.errors import FailedPrecondition
from dray.images import DOCKER_HUB

CONFIG_BYTES_MAX: Final = 1_048_576
AUTH_CONFIG_VARIABLE: Final = "DOCKER_AUTH_CONFIG"

_DOCKER_HUB_CONFIG_KEYS: Final = ("https://index.docker.io/v1/", "index.docker.io", "docker.io")
_TOKEN_FIELDS: Final = ("identitytoken", "registrytoken")

_AuthEntry: TypeAlias = dict[str, str]
_WarnCallback: TypeAlias = Callable[[str], None]


def read_registry_credentials(
    registries: Iterable[str], environment: Mapping[str, str], warn: _WarnCallback | None = None
) -> dict[str, bytes]:
    """Return the credentials that `docker login` stored on this host for some registries.

    Args:
        registries: Hosts; DOCKER_HUB for Docker's own.
        environment: DOCKER_AUTH_CONFIG has entries; DOCKER_CONFIG and HOME say where the file is.
        warn: Called with a warning for each unusable source. Without it, a credential helper
            that cannot be used is an error.

    Returns:
        Entries of Docker's `auths` as JSON, of those registries that have one.

    Raises:
        FailedPrecondition: The file is malformed.
    """
    path = _locate_config(environment)
    config = _read_config(path)
    report = warn or (lambda _: None)
    variable_entries = _parse_auth_config_variable(
        environment.get(AUTH_CONFIG_VARIABLE, ""), report
    )
    unusable: set[str] = set()

    def ask_helper(helper: str, server: str) -> _AuthEntry:
        try:
            return {} if helper in unusable else _get_entry_from_helper(helper, server, report)
        except FailedPrecondition as error:
            if warn is None:
                raise
            unusable.add(helper)  # such as one that Docker Desktop has left behind
            warn(
                f"warning: {error.message}; going on without its logins, which only private "
                f'images need. If it is no longer installed, remove "{helper}" from {path}'
            )
            return {}

    credentials = {}
    for registry in sorted(set(registries)):
        entry = _find_entry(variable_entries, registry) or _get_entry_from_config(
            registry, config, path, ask_helper
        )
        if entry:
            credentials[registry] = json.dumps(entry, sort_keys=True).encode()
    return credentials


def has_default_proxy(environment: Mapping[str, str]) -> bool:
    """Return whether Docker's client on this host passes proxy variables to containers."""
    try:
        proxies = _read_config(_locate_config(environment)).get("proxies")
    except FailedPrecondition:
        return False
    return isinstance(proxies, dict) and bool(proxies.get("default"))


def _locate_config(environment: Mapping[str, str]) -> Path:
    directory = environment.get("DOCKER_CONFIG") or Path(environment.get("HOME", "/"), ".docker")
    return Path(directory, "config.json")


# ---- sources of entries
# ----------------------------------------------------------------------------


def _parse_auth_config_variable(text: str, warn: _WarnCallback) -> Mapping[str, _AuthEntry]:
    """Return the entries of DOCKER_AUTH_CONFIG; like Docker, go on without it if it is malformed.

    A message shows nothing of its content.
    """
    if not text.strip():
        return {}
    try:
        auths = _get_object(json.loads(text), "auths")
        return {str(key): _normalize_entry(entry) for key, entry in auths.items()}
    except (ValueError, TypeError) as error:
        reason = "it is not JSON" if isinstance(error, json.JSONDecodeError) else str(error)
        warn(f"warning: {AUTH_CONFIG_VARIABLE} is not used: {reason}")
        return {}


def _read_config(path: Path) -> Mapping[str, Any]:
    try:
        with path.open("rb") as file:
            content = file.read(CONFIG_BYTES_MAX + 1)
        config = json.loads(content) if content.strip() else {}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise FailedPrecondition(f"{path} cannot be read: {error}") from error
    if not isinstance(config, dict):
        raise FailedPrecondition(f"{path} is not a JSON object")
    return config


def _get_entry_from_config(
    registry: str,
    config: Mapping[str, Any],
    path: Path,
    ask_helper: Callable[[str, str], _AuthEntry],
) -> _AuthEntry:
    keys = _DOCKER_HUB_CONFIG_KEYS if registry == DOCKER_HUB else (registry, f"https://{registry}")
    try:
        helpers = _get_object(config, "credHelpers")
        named = next((key for key in keys if key in helpers), None)
        # An empty name exempts one registry from the default helper.
        helper = config.get("credsStore") if named is None else helpers[named]
        if helper:
            return ask_helper(str(helper), keys[0])
        return _normalize_entry(_find_entry(_get_object(config, "auths"), registry))
    except (ValueError, TypeError) as error:
        raise FailedPrecondition(
            f"{path} has no valid credentials for {registry}: {error}",
            hint=f"run `docker login {registry}` again",
        ) from error


def _get_object(config: Any, key: str) -> Mapping[str, Any]:
    """Return a nested JSON object; a missing or null one is empty."""
    value = config.get(key) if isinstance(config, dict) else config
    if value is not None and not isinstance(value, dict):
        raise TypeError(f"{key} is not an object")
    return value or {}


def _find_entry(auths: Mapping[str, Any], registry: str) -> Any:
    """Return the entry of a registry: under its host, or as older files have it, under a URL."""
    entries = {key: entry for key, entry in auths.items() if entry}
    if not entries:
        return {}
    from docker.auth import INDEX_URL, resolve_authconfig

    if registry == DOCKER_HUB and INDEX_URL in entries:  # the key that `docker login` writes
        return entries[INDEX_URL]
    return resolve_authconfig({"auths": entries}, registry) or {}


# ---- the contents of an entry
# ----------------------------------------------------------------------


def _normalize_entry(entry: Any) -> _AuthEntry:
    """Normalize an entry to the credential fields that nodes of every release understand.

    `az acr login` writes an identity token beside a name without a password.

    Raises:
        ValueError: Its `auth` is not what Docker writes.
    """
    if not isinstance(entry, dict):
        raise TypeError("an entry is not an object")
    name, password = str(entry.get("username") or ""), str(entry.get("password") or "")
    if entry.get("auth"):
        name, password = _decode_auth(str(entry["auth"]))
    fields = {key: str(entry[key]) for key in _TOKEN_FIELDS if entry.get(key)}
    if name:
        fields["auth"] = _encode_auth(name, password)
    return fields


def _decode_auth(auth: str) -> tuple[str, str]:
    from docker.auth import decode_auth

    try:
        name, password = decode_auth(auth)
    except ValueError:  # its message could show a part of the password
        name = password = ""
    if not name:
        raise ValueError("`auth` is not a base64-encoded `name:password`")
    return name, password.strip("\0")


def _encode_auth(name: str, password: str) -> str:
    return base64.b64encode(f"{name}:{password}".encode()).decode()


def _get_entry_from_helper(helper: str, server: str, warn: _WarnCallback) -> _AuthEntry:
    from docker.auth import TOKEN_USERNAME

    from dray.access.credential_helper import CredentialHelper

    name, secret = CredentialHelper(helper, warn).find_login(server)
    if name == TOKEN_USERNAME:
        return {"identitytoken": secret}
    return {"auth": _encode_auth(name, secret)} if name else {}
