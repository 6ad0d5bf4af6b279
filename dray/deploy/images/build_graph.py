"""Links the builds of a project: which one builds on which, and which services run the result.

The loader has found the `runners` of each build. The `bases` also depend on Dockerfiles, which only
the computer that builds has.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from dray.compose import Build
from dray.images import full_name

DOCKERFILE_BYTES_MAX: Final = 1_048_576  # what follows is not searched for bases
_CONTINUATION_PATTERN: Final = re.compile(r"\\[ \t]*\r?\n")
_INSTRUCTION_PATTERN: Final = re.compile(r"(?:.*\\[ \t]*\r?\n)*+.*\n?")  # with its continuations
_VARIABLE_PATTERN: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?-([^}]*))?\})")
_FROM_FLAG_PATTERN: Final = re.compile(r"(?:^--from=|^--mount=(?:.*,)?from=)([^,]+)")
_HEREDOC_PATTERN: Final = re.compile(r"""<<-?["']?([A-Za-z_]\w*)["']?""")
_IMAGE_CONTEXT_PREFIX: Final = "docker-image://"


def read_dockerfile(path: str) -> str:
    """Return the text of a Dockerfile; empty if it cannot be read."""
    if not posixpath.isfile(path):  # a remote context, or a pipe that only the build may read
        return ""
    try:
        with open(path, encoding="utf-8-sig", errors="replace") as file:
            return file.read(DOCKERFILE_BYTES_MAX)
    except OSError:  # the build reports it
        return ""


def link_builds(builds: Sequence[Build]) -> tuple[Build, ...]:
    """Return the builds with their `bases`; blocks."""
    builders = {full_name(build.image): build.service for build in builds}
    linked = []
    for build in builds:
        bases = {builders.get(full_name(image), "") for image in list_bases_of(build)}
        bases.update(list_context_services(build))
        linked.append(replace(build, bases=tuple(sorted(bases - {"", build.service}))))
    return tuple(linked)


def list_context_services(build: Build) -> list[str]:
    """Return the services whose images a build names as `service:` contexts."""
    contexts: Any = build.options.get("additional_contexts") or {}
    parts = (str(context).partition(":") for context in contexts.values())
    return [name for kind, _, name in parts if kind == "service"]


def list_bases_of(build: Build) -> list[str]:
    """Return the images that a build starts, copies or mounts from; blocks."""
    contexts: Any = build.options.get("additional_contexts") or {}
    inputs = _read_inputs(build)
    named = (image for image in list_base_images(*inputs) if image not in contexts)
    given = (str(context).partition(_IMAGE_CONTEXT_PREFIX)[2] for context in contexts.values())
    return [image for image in (*named, *given) if image not in ("", "scratch")]


def find_final_base(build: Build, builds: Sequence[Build]) -> str:
    """Return the image whose layers a build's result begins with; empty: none is known. Blocks.

    If another of the builds makes that image, the base is that build's.
    """
    stages = list(_parse_dockerfile(*_read_inputs(build)))
    target = str(build.options.get("target") or "").lower()
    chosen = [item for item in stages if item.stage is not None and target in ("", item.stage)]
    base = chosen[-1].image if chosen else ""
    contexts: Any = build.options.get("additional_contexts") or {}
    context = str(contexts.get(base, _IMAGE_CONTEXT_PREFIX + base))
    base = context.partition(_IMAGE_CONTEXT_PREFIX)[2]
    others = [other for other in builds if other.service != build.service]
    for other in others:
        if context == f"service:{other.service}" or full_name(base) == full_name(other.image):
            return find_final_base(other, others)
    return "" if base == "scratch" else base


def replace_bases(build: Build, images: Mapping[str, str]) -> Build:
    """Return a build that uses other images, given by the `full_name` of those it names; blocks.

    A Dockerfile that has to change for that becomes `dockerfile_inline`.
    """
    contexts: Any = build.options.get("additional_contexts") or {}
    options = {**build.options, "additional_contexts": (replaced := dict(contexts))}
    for name, context in contexts.items():
        if image := images.get(full_name(str(context).partition(_IMAGE_CONTEXT_PREFIX)[2])):
            replaced[name] = _IMAGE_CONTEXT_PREFIX + image
    dockerfile, arguments = _read_inputs(build)
    edits: dict[tuple[int, int], str] = {}
    for source in _parse_dockerfile(dockerfile, arguments):
        image = images.get(full_name(source.image))
        if image and source.word and source.image not in contexts:
            text = edits.get(source.span, dockerfile[slice(*source.span)])
            before = "(?<=from=)" if source.stage is None else r"(?<=\s)"
            pattern = rf"{before}{re.escape(source.word)}(?![^\s,\\])"
            edits[source.span] = re.sub(pattern, image, text, count=1)
    for (start, end), text in reversed(edits.items()):
        options["dockerfile_inline"] = dockerfile = dockerfile[:start] + text + dockerfile[end:]
    return replace(build, options=options)


def _read_inputs(build: Build) -> tuple[str, dict[str, str]]:
    """Return a build's Dockerfile and arguments."""
    options: Mapping[str, Any] = build.options
    path = posixpath.join(options.get("context") or ".", options.get("dockerfile") or "Dockerfile")
    given = options.get("args") or {}
    arguments = {name: str(value) for name, value in given.items() if value is not None}
    return options.get("dockerfile_inline") or read_dockerfile(path), arguments


def list_base_images(dockerfile: str, arguments: Mapping[str, str]) -> list[str]:
    """Return the images that a Dockerfile starts, copies or mounts from."""
    return list(dict.fromkeys(item.image for item in _parse_dockerfile(dockerfile, arguments)))


class _Source(NamedTuple):
    """A use of an image.

    Attributes:
        word: How the Dockerfile writes it; empty: as the name of a stage.
        span: Where its instruction is in the Dockerfile.
        stage: The stage that begins with it; empty: one without a name; None: none.
    """

    image: str
    word: str
    span: tuple[int, int]
    stage: str | None = None


def _parse_dockerfile(dockerfile: str, arguments: Mapping[str, str]) -> Iterator[_Source]:
    """Yield each use of an image. A stage that builds on another one has the image of that one."""
    variables: dict[str, str] = {}
    images_by_stage: dict[str, str] = {}
    heredoc_ends: list[str] = []

    def expand(text: str) -> str:
        return _VARIABLE_PATTERN.sub(
            lambda match: variables.get(match[1] or match[2]) or match[3] or "", text.strip("\"'")
        )

    def resolve(word: str, span: tuple[int, int]) -> _Source:
        image = images_by_stage.get(expand(word).lower())
        return _Source(expand(word), word, span) if image is None else _Source(image, "", span)

    for found in _INSTRUCTION_PATTERN.finditer(dockerfile):
        line = _CONTINUATION_PATTERN.sub("", found[0])
        if heredoc_ends:  # a line of Python or SQL may begin with `from` too
            heredoc_ends = heredoc_ends[line.strip() == heredoc_ends[0] :]
            continue
        instruction, *words = line.split() or [""]
        match instruction.upper():
            case "ARG":
                for name, _, default in (word.partition("=") for word in words):
                    variables.setdefault(name, arguments.get(name, expand(default)))
            case "FROM" if words := [word for word in words if not word.startswith("--")]:
                source, stage = resolve(words[0], found.span()), "".join(words[2:3]).lower()
                images_by_stage |= {stage: source.image} if stage else {}
                yield source._replace(stage=stage)
            case "COPY" | "RUN":
                flags = filter(None, map(_FROM_FLAG_PATTERN.search, words))
                yield from (resolve(flag[1], found.span()) for flag in flags)
                heredocs = filter(None, map(_HEREDOC_PATTERN.fullmatch, words))
                heredoc_ends = [heredoc[1] for heredoc in heredocs]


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
