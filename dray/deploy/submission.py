"""Describes loaded Compose files for the manager, alike for a checkout and for a bundle."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from dray.cluster.notices import VARIABLE_KINDS, Notice, NoticeKind
from dray.compose import Loaded, Position
from dray.compose.stored_secrets import find_absent_secrets, find_empty_secrets
from dray.compose.variables import is_enabled
from dray.machine.local_addresses import parse_local_addresses
from dray.model import JOB_KINDS, PullPolicy, RestartCondition, ServiceSpec
from dray.views import ClientHost, FileFacts, FileNotice, MissingSecret

_NOTICES_MAX: Final = 5_000  # they share a message with the project's first part
_ADDRESSES_MAX: Final = 1_000
_WRITE_BITS: Final = 0o222


def _make_encodable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def describe_files(
    loaded: Loaded, notices: Iterable[Notice], clean: Callable[[str], str] = _make_encodable
) -> FileFacts:
    """Return what the files of some selected services say beyond their project.

    Args:
        notices: What the caller has found out about their local paths.
        clean: Prepares each text that may have a path for the user.
    """
    config: Any = loaded.config
    written = [(spec, config["services"].get(spec.name, {})) for spec in loaded.project.services]
    found = itertools.chain(list_file_notices(loaded), notices, _check_settings(loaded))
    listed = dict.fromkeys(
        FileNotice(
            n.kind.name, clean(n.subject), clean(str(n)), clean(n.cause), n.services, n.is_deployed
        )
        for n in found
    )
    return FileFacts(
        declared_services=tuple(sorted(loaded.declared_services)),
        declared_secrets=tuple(config.get("secrets") or ()),
        missing_secrets=tuple(_list_missing_secrets(loaded, clean)),
        without_restart=tuple(spec.name for spec, keys in written if not _states_restart(keys)),
        implied_jobs=tuple(spec.name for spec, keys in written if _is_implied_job(spec, keys)),
        notices=tuple(listed)[:_NOTICES_MAX],
        is_confidential=loaded.has_encrypted_variables,
        ignores_orphans=is_enabled(loaded.compose_variables, "COMPOSE_IGNORE_ORPHANS"),
    )


def list_file_notices(loaded: Loaded) -> list[Notice]:
    """Return the loader's warnings, and the keys that have no effect."""
    ignored = (  # some flags read these two
        dataclasses.replace(problem, kind=NoticeKind.IGNORED_KEY)
        for problem in loaded.ignored
        if not problem.path.endswith((".attach", ".develop"))
    )
    notices = []
    for problem in (*loaded.warnings, *ignored):
        # Not the position, which differs between checkouts.
        is_named = problem.kind in VARIABLE_KINDS
        subject = problem.path if is_named else str(dataclasses.replace(problem, position=None))
        notices.append(Notice(problem.kind, subject, str(problem)))
    return notices


def _list_missing_secrets(loaded: Loaded, clean: Callable[[str], str]) -> Iterator[MissingSecret]:
    empty = find_empty_secrets(loaded)
    for key, problem in (find_absent_secrets(loaded) | empty).items():
        file, line, column = dataclasses.astuple(problem.position or Position("", 0, 0))
        texts = (problem.path, problem.message, problem.hint, file)
        path, message, hint, file = map(clean, texts)
        yield MissingSecret(key, key in empty, path, message, hint, file, line, column)


def _check_settings(loaded: Loaded) -> Iterator[Notice]:
    for path, entry, users in _list_writable_files(loaded):
        if not (entry.get("file") or entry.get("external")):
            text = f"{path} is mounted read-only, whatever its mode; edit a copy of it"
            yield Notice(NoticeKind.READ_ONLY_FILE, path, text, services=users)
    built = {name for build in loaded.builds for name in build.runners}
    users_by_image: dict[str, list[str]] = {}
    for spec in loaded.project.services:
        image = spec.task.container.image
        if image.pull_policy is PullPolicy.NEVER and spec.name not in built:
            users_by_image.setdefault(image.reference, []).append(spec.name)
    for reference, names in sorted(users_by_image.items()):
        text = f"{reference} is not sent to the nodes; with `build`, it is"
        yield Notice(NoticeKind.LOCAL_IMAGE, reference, text, services=tuple(names))


def _list_writable_files(
    loaded: Loaded,
) -> Iterator[tuple[str, Mapping[str, Any], tuple[str, ...]]]:
    """Yield the path and entry of each config and secret with the services that want to write."""
    config: Any = loaded.config
    for section in ("configs", "secrets"):
        users: dict[str, list[str]] = {}
        for spec in loaded.project.services:
            for mount in getattr(spec.task.container, section):
                if mount.mode & _WRITE_BITS:
                    users.setdefault(mount.source, []).append(spec.name)
        for key, entry in (config.get(section) or {}).items():
            if entry and key in users:
                yield f"{section}.{key}", entry, tuple(users[key])


def has_implied_restart(service: ServiceSpec, config: Mapping[str, Any]) -> bool:
    """Return whether a service always restarts although its file sets no restart policy."""
    is_stated = _states_restart(config["services"].get(service.name, {}))
    return service.task.restart.condition is RestartCondition.ANY and not is_stated


def _states_restart(written: Mapping[str, Any]) -> bool:
    """Return whether a service's entry in its file says which exits cause a restart."""
    policy = (written.get("deploy") or {}).get("restart_policy") or {}
    return bool(written.get("restart") or policy.get("condition"))


def _is_implied_job(service: ServiceSpec, written: Mapping[str, Any]) -> bool:
    """Return whether only `service_completed_successfully` has made a service a job."""
    is_stated = (written.get("deploy") or {}).get("mode") or service.dray.schedule
    return service.mode.kind in JOB_KINDS and bool(written) and not is_stated


def read_host(*, is_direct: bool) -> ClientHost:
    """Return what identifies this computer as a node; blocks."""
    addresses = parse_local_addresses(_read_proc_file("net/fib_trie"))[:_ADDRESSES_MAX]
    return ClientHost(_read_proc_file("sys/kernel/random/boot_id").strip(), addresses, is_direct)


def _read_proc_file(name: str) -> str:
    try:
        return Path("/proc", name).read_text("ascii")
    except OSError:  # not Linux
        return ""
