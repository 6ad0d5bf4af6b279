"""Links the builds of a project: which one builds on which, and which services run the result.

The loader has found the `runners` of each build. The `bases` also depend on Dockerfiles, which only
the computer that builds has.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from dray.compose import Build
from dray.images import full_name

DOCKERFILE_BYTES_MAX: Final = 1_048_576  # what follows is not searched for bases
_CONTINUATION_PATTERN: Final = re.compile(r"\\[ \t]*\r?\n")
_VARIABLE_PATTERN: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?-([^}]*))?\})")
_FROM_FLAG_PATTERN: Final = re.compile(r"(?:^--from=|^--mount=(?:.*,)?from=)([^,]+)")


def read_dockerfile(path: str) -> str:
    """Return the text of a Dockerfile; empty if it cannot be read."""
    if not posixpath.isfile(path):  # a remote context, or a pipe that only the build may read
        return ""
    try:
        with open(path, encoding="utf-8-sig", errors="replace") as file:
            return file.read(DOCKERFILE_BYTES_MAX)
    except OSError:  # the build reports it
        return ""


def link_builds(
    builds: Sequence[Build], environment: Mapping[str, str], read: Callable[[str], str]
) -> tuple[Build, ...]:
    """Return the builds with their `bases`; `read` returns the text of a Dockerfile."""
    builders = {full_name(build.image): build.service for build in builds}
    linked = []
    for build in builds:
        options: Mapping[str, Any] = build.options
        path = posixpath.join(
            options.get("context") or ".", options.get("dockerfile") or "Dockerfile"
        )
        given = options.get("args") or {}
        arguments = {name: environment[name] for name in given if name in environment}
        arguments |= {name: str(value) for name, value in given.items() if value is not None}
        contexts = options.get("additional_contexts") or {}
        named = list_base_images(options.get("dockerfile_inline") or read(path), arguments)
        images = [
            *(image for image in named if image not in contexts),
            *(str(c).partition("docker-image://")[2] for c in contexts.values()),
        ]
        bases = {builders.get(full_name(image), "") for image in images if image}
        bases.update(list_context_services(build))
        linked.append(replace(build, bases=tuple(sorted(bases - {"", build.service}))))
    return tuple(linked)


def list_context_services(build: Build) -> list[str]:
    """Return the services whose images a build names as `service:` contexts."""
    contexts: Any = build.options.get("additional_contexts") or {}
    parts = (str(context).partition(":") for context in contexts.values())
    return [name for kind, _, name in parts if kind == "service"]


def list_base_images(dockerfile: str, arguments: Mapping[str, str]) -> Iterator[str]:
    """Yield the images that a Dockerfile starts, copies or mounts from."""
    variables: dict[str, str] = {}
    stages: set[str] = set()

    def expand(text: str) -> str:
        return _VARIABLE_PATTERN.sub(
            lambda match: variables.get(match[1] or match[2]) or match[3] or "", text.strip("\"'")
        )

    for line in _CONTINUATION_PATTERN.sub("", dockerfile).splitlines():
        instruction, *words = line.split() or [""]
        sources = []
        match instruction.upper():
            case "ARG":
                for name, _, default in (word.partition("=") for word in words):
                    variables.setdefault(name, arguments.get(name, expand(default)))
            case "FROM":
                words = [word for word in words if not word.startswith("--")]
                sources = words[:1]
            case "COPY" | "RUN":
                sources = [match[1] for match in map(_FROM_FLAG_PATTERN.search, words) if match]
        yield from (image for image in map(expand, sources) if image.lower() not in stages)
        if instruction.upper() == "FROM":
            stages.update(name.lower() for name in words[2:3])


def order_builds_by_dependency(
    builds: Sequence[Build], services: Collection[str]
) -> tuple[Build, ...]:
    """Return the builds of some services, each after the builds that it depends on."""
    by_service = {build.service: build for build in builds}
    ordered: dict[str, Build] = {}

    def add(name: str, dependents: tuple[str, ...]) -> None:
        build = by_service.get(name)
        if build is None or name in ordered or name in dependents:
            return
        for base in (*list_context_services(build), *build.bases):
            add(base, (*dependents, name))
        ordered[name] = build

    for name in by_service:
        if name in services:
            add(name, ())
    return tuple(ordered.values())
