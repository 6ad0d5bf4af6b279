"""Stores the generated Compose files and the plan in a directory, preserving user edits."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from dray.cli.workflows.swarm.core.compose_files import StackFiles
from dray.cli.workflows.swarm.core.plan import MigrationPlan
from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.compose.canonical.yaml_output import dump_config_yaml
from dray.errors import FailedPrecondition
from dray.files import DiskFiles
from dray.model import string_map
from dray.utils.atomic_files import write_file

COMPOSE_FILE_NAME: Final = "compose.yaml"
_PLAN_FILE_NAME: Final = "plan.json"
_DIGESTS_KEY: Final = "files"  # in the plan: SHA-256 of each file as it was written, by its path
_PROJECT_NAME_VARIABLE: Final = "COMPOSE_PROJECT_NAME"
_DIRECTORY_MODE: Final = 0o700  # variables often hold passwords
_CONFIG_MODE: Final = 0o644  # `dray up` passes it on, and Swarm lets every user read a config


def read_generated_file_digests(directory: Path) -> dict[str, str]:
    """Return the digests of the generated files; files written by the user have none."""
    digests = _read_plan_file(directory).get(_DIGESTS_KEY)
    return dict(digests) if isinstance(digests, dict) else {}


def _read_plan_file(directory: Path) -> dict[str, Any]:
    try:
        plan = json.loads((directory / _PLAN_FILE_NAME).read_bytes())
    except OSError, ValueError:  # then all files count as changed, and stay
        return {}
    return plan if isinstance(plan, dict) else {}


def _sha256_hex(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def is_edited_by_user(directory: Path, project: str, digests: Mapping[str, str]) -> bool:
    """Return whether the user has written or edited a stack's Compose file."""
    path = directory / project / COMPOSE_FILE_NAME
    if not path.is_file():
        return False
    return digests.get(f"{project}/{COMPOSE_FILE_NAME}") != _sha256_hex(path.read_bytes())


def write_stack(
    directory: Path, project: str, files: StackFiles, digests: dict[str, str]
) -> tuple[str, ...]:
    """Write a stack's files into its own directory, keeping those that the user has changed.

    Args:
        files: The files generated from the Swarm's current state.
        digests: The digests of the files as last generated; updated in place.

    Returns:
        The files that were kept and differ from the generated ones.

    Raises:
        DrayError: The files cannot be written.
    """
    stack_directory = directory / project
    contents = {
        COMPOSE_FILE_NAME: dump_config_yaml(files.compose_file).encode(),
        **files.config_contents_by_path,
    }
    kept = []
    for name, content in contents.items():
        path = stack_directory / name
        try:
            path.parent.mkdir(mode=_DIRECTORY_MODE, parents=True, exist_ok=True)
            before = path.read_bytes() if path.exists() else None
        except OSError as error:
            raise FailedPrecondition(f"cannot write {path}: {error.strerror}") from error
        key = f"{project}/{name}"
        if before not in (None, content) and digests.get(key) != _sha256_hex(before or b""):
            kept.append(str(path))
            continue
        if before != content:
            write_file(path, content, 0o600 if name == COMPOSE_FILE_NAME else _CONFIG_MODE)
        digests[key] = _sha256_hex(content)
    return tuple(kept)


def load_stack(file: Path, environment: Mapping[str, str]) -> Loaded | Rejected:
    """Return the project that a stack's Compose file describes."""
    # The variable names a single project, but each stack is a project of its own.
    variables = {key: value for key, value in environment.items() if key != _PROJECT_NAME_VARIABLE}
    request = LoadRequest((str(file.absolute()),), environment=string_map(variables))
    return load(request, DiskFiles())


def write_plan(directory: Path, plan: MigrationPlan, digests: Mapping[str, str]) -> None:
    """Write the plan beside the stacks, with the digests of their files.

    Raises:
        DrayError: The disk refuses.
    """
    try:
        directory.mkdir(mode=_DIRECTORY_MODE, parents=True, exist_ok=True)
    except OSError as error:
        raise FailedPrecondition(f"cannot write {directory}: {error.strerror}") from error
    values: Any = plan.plain()
    _write_plan_file(directory, values | {_DIGESTS_KEY: dict(digests)})


def freeze_stack_files(file: Path) -> None:
    """Protect a stack's files from regeneration, as its Swarm services are about to go.

    Raises:
        DrayError: The disk refuses.
    """
    directory, project = file.parent.parent, file.parent.name
    digests = {
        key: digest
        for key, digest in read_generated_file_digests(directory).items()
        if not key.startswith(f"{project}/")
    }
    if plan := _read_plan_file(directory):
        _write_plan_file(directory, plan | {_DIGESTS_KEY: digests})


def _write_plan_file(directory: Path, plan: Mapping[str, Any]) -> None:
    write_file(directory / _PLAN_FILE_NAME, f"{json.dumps(plan, indent=2)}\n".encode())
