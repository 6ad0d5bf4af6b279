"""Defines what loading a project returns: the project with its builds, or its problems."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from dray.compose.types import Problem

if TYPE_CHECKING:
    from dray.model import ProjectSpec


@dataclass(frozen=True, slots=True)
class Build:
    """An image that the client builds and pushes before it applies the project.

    Attributes:
        service: The service whose image is built.
        image: The reference that the service runs and the build is tagged with.
        options: `build` as the canonical config has it.
        runners: The services that run the image, however they spell its name.
        bases: The services whose images it is built from; a deployment finds them.
    """

    service: str
    image: str
    options: Mapping[str, object]
    runners: tuple[str, ...] = ()
    bases: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Loaded:
    """A project that was loaded successfully.

    Attributes:
        project: The desired state; complete only when there are no `refusals`.
        config: The normalised project in the shape that Docker Compose prints: plain dicts, lists
            and scalars. Extensions (x-…) are kept everywhere.
        builds: What the client builds and pushes before it applies the project, sorted by service.
        refusals: Unsupported settings, which make `dray up` refuse. With
            `LoadRequest.allow_ignored` only those remain that cannot be ignored.
        ignored: What has no effect here, with the reason.
        warnings: Unset or ignored variables, and misspelled or misplaced extensions.
        used_files: Every file that was read.
        local_sources: Absolute sources of the bind mounts that were written relative to this host:
            as a relative path, or with `~`, `$HOME` or `$PWD`.
        resolved_secrets: Keys of the secrets that were decrypted, generated or came from a command.
        stand_ins: The files that a preview does not read, each with the secret that it has
            instead; None: its own env files.
        has_encrypted_variables: Whether an env file was encrypted.
        declared_services: All services of the files, also those of inactive profiles.
        compose_variables: The `COMPOSE_*` variables, also those of env files.
        default_platform: `DOCKER_DEFAULT_PLATFORM`, also from an env file.
        is_named_by_directory: No flag, variable or `name:` gives the project's name.
        variables: All variables of the project: the environment, and what env files add.
    """

    project: ProjectSpec
    config: Mapping[str, object]
    builds: tuple[Build, ...] = ()
    refusals: tuple[Problem, ...] = ()
    ignored: tuple[Problem, ...] = ()
    warnings: tuple[Problem, ...] = ()
    used_files: tuple[str, ...] = ()
    local_sources: frozenset[str] = frozenset()
    resolved_secrets: frozenset[str] = frozenset()
    stand_ins: Mapping[str, bytes | None] = field(default_factory=dict, repr=False)
    has_encrypted_variables: bool = False
    declared_services: frozenset[str] = frozenset()
    compose_variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    default_platform: str = ""
    is_named_by_directory: bool = False
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True)
class Rejected:
    """A project that failed to load.

    Attributes:
        problems: Every problem that was found, by position; those without one first. At
            `PROBLEMS_MAX` loading ends, and one more at the end says so.
    """

    problems: tuple[Problem, ...]
