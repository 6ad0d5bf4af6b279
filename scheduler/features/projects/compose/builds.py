"""Finds the files that each build of a commit reads, and hashes all that its image depends on."""

from __future__ import annotations

import hashlib
import json
import posixpath
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from dray.cluster.builds import BuildStep
from dray.cluster.commit_builds import DIRECTORY_MODE, SUBMODULE_MODE, CommitBuild, TreeEntry
from dray.compose import Build, Loaded
from dray.deploy.images.build_command import is_remote_context
from dray.deploy.images.build_graph import link_builds, order_builds_by_dependency
from dray.deploy.images.build_steps import describe_build_step
from dray.errors import FailedPrecondition
from dray.scheduler.features.projects.compose.bundle import ROOT, BundleFiles
from dray.utils.ignore_patterns import matches_patterns, parse_ignore_file

_UNREAD: Final = "\0"  # stands for the text of a Dockerfile that the loader lacks


class _UnknownInputsError(Exception):
    """A context, Dockerfile or ignore file is behind a link, or could not be read."""


def describe_builds(
    loaded: Loaded, files: BundleFiles, entries: Sequence[TreeEntry]
) -> tuple[CommitBuild, ...]:
    """Return the builds of a project; `entries` has all files of its commit."""
    commit = _Commit(files, entries)
    own = {build.service: _describe_build(loaded, build, commit) for build in loaded.builds}
    inlined = [_inline_dockerfile(build.step, files) for build in own.values()]
    # Only the node can read a Dockerfile behind a link, so it needs every possible base.
    linked = [
        replace(b, bases=tuple(own)) if b.options["dockerfile_inline"] == _UNREAD else b
        for b in link_builds(inlined)
    ]
    builds = []
    for service, build in own.items():
        chain = [other.service for other in order_builds_by_dependency(linked, {service})]
        digest = hashlib.sha256(b"".join(own[name].digest for name in chain)).digest()
        is_refreshed = any(own[name].is_refreshed for name in chain)
        bases = tuple(chain[:-1])
        builds.append(replace(build, is_refreshed=is_refreshed, bases=bases, digest=digest))
    return tuple(builds)


def _describe_build(loaded: Loaded, build: Build, commit: _Commit) -> CommitBuild:
    """Return a build without regard to its bases."""
    services: Any = loaded.config["services"]
    service, listed = services[build.service], build.options.get("platforms") or ()
    platforms: Any = [service["platform"]] if service.get("platform") else listed
    may_pull = bool(service.get("image")) and service.get("pull_policy") not in ("build", "never")
    try:
        step = describe_build_step(loaded, build)
    except FailedPrecondition as error:
        empty = BuildStep(build.service, build.image, "{}")
        return CommitBuild(empty, may_pull, problem=error.message)
    entries = commit.list_inputs(step)
    variables = [(variable.name, variable.value) for variable in step.variables]
    inputs = (step.options, step.secrets, variables, step.platform)
    digest = hashlib.sha256(ascii(inputs).encode())
    for entry in entries:
        digest.update(ascii((entry.path, entry.mode, entry.blob_id)).encode())
    options: Any = build.options
    contexts = (
        options.get("context") or ROOT,
        *(options.get("additional_contexts") or {}).values(),
    )
    is_remote = any(map(is_remote_context, contexts))
    is_refreshed = bool(is_remote or options.get("pull") or options.get("no_cache"))
    return CommitBuild(step, may_pull, tuple(platforms), is_refreshed, (), entries, digest.digest())


def _find_dockerfile(options: Any) -> str:
    context, name = options.get("context") or ROOT, options.get("dockerfile") or "Dockerfile"
    return posixpath.normpath(posixpath.join(context, name))


def _inline_dockerfile(step: BuildStep, files: BundleFiles) -> Build:
    """Return a build whose bases can be found without reading the manager's disk."""
    options = json.loads(step.options)
    file = files.files.get(_find_dockerfile(options))
    missing = _UNREAD if str(options.get("context")).startswith("/") else ""
    text = file.content.decode("utf-8-sig", errors="replace") if file else missing
    inline = options.get("dockerfile_inline") or text or "\n"
    return Build(step.service, step.image, {**options, "dockerfile_inline": inline})


class _Commit:
    """The entries of a commit, by absolute path."""

    def __init__(self, files: BundleFiles, entries: Sequence[TreeEntry]) -> None:
        self._files = files
        self._entries = {f"{ROOT}/{entry.path}": entry for entry in entries}
        self._contexts: dict[tuple[str, str | None], list[TreeEntry]] = {}

    def list_inputs(self, step: BuildStep) -> tuple[TreeEntry, ...]:
        """Return the entries that a build reads, sorted; if those are unknown, all files."""
        options = json.loads(step.options)
        try:
            entries = set(self._list_sources(options))
        except _UnknownInputsError, re.PatternError:  # the build tells what is wrong, if anything
            context = f"{options.get('context')}/"
            entries = {
                entry
                for path, entry in self._entries.items()
                if entry.mode != SUBMODULE_MODE
                or context.startswith(f"{path}/")
                or path.startswith(context)
            }
        secrets = (secret.get("file") for secret in json.loads(step.secrets or "{}").values())
        entries.update(self._entries[path] for path in secrets if path in self._files.files)
        return tuple(sorted(entries, key=lambda entry: entry.path))

    def _list_sources(self, options: Any) -> Iterator[TreeEntry]:
        context = options.get("context") or ROOT
        if context.startswith("/"):  # Docker fetches any other
            ignore_files = [f"{context}/.dockerignore"]
            if not options.get("dockerfile_inline"):
                dockerfile = _find_dockerfile(options)
                if dockerfile not in self._files.files:
                    raise _UnknownInputsError
                yield self._entries[dockerfile]
                ignore_files.insert(0, f"{dockerfile}.dockerignore")
            yield from self._list_context(context, ignore_files)
        for other in (options.get("additional_contexts") or {}).values():
            if str(other).startswith("/"):
                yield from self._list_context(other, [f"{other}/.dockerignore"])

    def _list_context(self, context: str, ignore_files: Sequence[str]) -> list[TreeEntry]:
        """Return the first of the ignore files that exists, and the entries that it leaves."""
        key = context, next(filter(self._entries.__contains__, ignore_files), None)
        if key not in self._contexts:  # the services of a large repository often share one
            self._contexts[key] = list(self._filter_context(*key))
        return self._contexts[key]

    def _filter_context(self, context: str, ignore_file: str | None) -> Iterator[TreeEntry]:
        if context not in self._files.paths_by_directory:
            raise _UnknownInputsError
        patterns = []
        if ignore_file:
            if (file := self._files.files.get(ignore_file)) is None:
                raise _UnknownInputsError
            yield self._entries[ignore_file]
            patterns = parse_ignore_file(file.content.decode(errors="surrogateescape"))
        directories = {""}  # they stay even if all their files are ignored
        for path, entry in self._entries.items():
            if (inner := path.removeprefix(f"{context}/")) != path:
                if not matches_patterns(inner, patterns):
                    yield entry
                while (inner := posixpath.dirname(inner)) not in directories:
                    directories.add(inner)
        for inner in directories:
            if not (inner and matches_patterns(inner, patterns)):
                yield TreeEntry(posixpath.relpath(f"{context}/{inner}", ROOT), DIRECTORY_MODE)
