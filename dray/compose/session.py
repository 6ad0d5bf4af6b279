"""Holds the state of one Compose load: file access, environment, size limits and problems."""

from __future__ import annotations

import posixpath
import re
from collections import UserDict
from collections.abc import Mapping, MutableMapping
from typing import Final

from dray.cluster.notices import NoticeKind
from dray.compose.parse.dotenv import (
    ENV_FILE_BYTES_MAX,
    EnvFileError,
    EnvParseReport,
    parse_env,
    parse_env_file,
    parse_raw_env,
)
from dray.compose.parse.interpolate import VariableLookup, interpolate_tree
from dray.compose.parse.redaction import Redactor
from dray.compose.parse.tree import (
    LoadAborted,
    MarkedDict,
    ProblemCollector,
    SourceMark,
    UnreadableFile,
)
from dray.compose.parse.yaml_text import (
    TOO_LARGE_HINT,
    TOO_LARGE_MESSAGE,
    Document,
    SizeBudget,
    read_documents,
)
from dray.compose.types import (
    COMPOSE_BYTES_MAX,
    PROBLEMS_MAX,
    FileSystem,
    KeyPath,
    LoadRequest,
    Position,
    Problem,
    SecretResolver,
    SecretScope,
)
from dray.errors import DrayError
lazy from dray.compose.parse.sops import is_encrypted

# What "~" means without a HOME variable: Debian's home of users that have none. Never a directory
# named "~" in the project.
FALLBACK_HOME: Final = "/nonexistent"
FILES_MAX: Final = 10_000  # files of one project; with an env file a service it is soon thousands
# Bytes of all files, each as often as it is named: more than a cluster takes of one project.
TOTAL_READ_BYTES_MAX: Final = 536_870_912
_ENV_PARSERS_BY_FORMAT: Final = {"": parse_env, ".env": parse_env, "raw": parse_raw_env}


class LoadSession:
    """The state of one load, through which all files are read.

    Attributes:
        request: What was asked for.
        problems: What is wrong so far.
        budget: What may still be read.
        unset_variables: Variables that were unset, and where each was first used.
        used_variables: Variables that the files refer to.
        anchored_keys: Top-level keys that define a YAML anchor.
        used_files: Every file that was read, in order.
        contents_from_variables: Contents of configs and secrets that come from a variable, by
            (section, name).
        home: The user's home directory.
        malformed_env_fallback: The environment if the project's `.env` is malformed.
        project_name: The project's name, once it is known.
        is_named_by_directory: No flag, variable or `name:` gives that name.
        job_names: Names of the services that files have under `jobs:`.
        env_warnings: Unset variables in env files.
        redactor: Knows where confidential values were used.
        local_sources: Bind mount sources that were written relative to this host.
        resolver: Decrypts files and runs commands; None: both are refused.
        resolved_secrets: Keys of the secrets that were decrypted, generated or came from a command.
        stand_ins: As in `Loaded`.
        skipped_contents: Entries of inactive profiles that would need a key or a command.
        read_failures: The reason and a hint for each entry whose file exists, but was not read.
        has_encrypted_variables: Whether an env file was encrypted.
    """

    def __init__(
        self, request: LoadRequest, files: FileSystem, resolver: SecretResolver | None = None
    ) -> None:
        """Start with nothing read."""
        self.request = request
        self.resolver = resolver
        self.resolved_secrets: set[str] = set()
        self.stand_ins: dict[str, bytes | None] = {}
        self.skipped_contents: set[KeyPath] = set()
        self.read_failures: dict[KeyPath, tuple[str, str]] = {}
        self.has_encrypted_variables = False
        self.problems = ProblemCollector()
        self.budget = SizeBudget()
        self.unset_variables: dict[str, SourceMark | None] = {}
        self.used_variables: set[str] = set()
        self.anchored_keys: set[str] = set()
        self.used_files: dict[str, None] = {}
        self.contents_from_variables: dict[KeyPath, bytes] = {}
        self.home = dict(request.environment).get("HOME") or FALLBACK_HOME
        self.project_name = ""
        self.is_named_by_directory = False
        self.job_names: set[str] = set()
        self.malformed_env_fallback: MalformedEnvFallback | None = None
        self.local_sources: set[str] = set()
        self._user_directories: set[str] = set()  # values of $HOME and $PWD, once they are used
        self.env_warnings: dict[Problem, None] = {}
        self.redactor = Redactor()
        self._file_system = files
        self._total_bytes_read = 0
        self._optional_file_cache: dict[tuple[str, int], bytes | None] = {}
        self._documents_by_path: dict[str, list[Document]] = {}

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory of that name."""
        return _is_valid_path(path) and self._file_system.exists(path)

    def is_file(self, path: str) -> bool:
        """Return whether something other than a directory is there: `.env` may be a virtualenv."""
        return self.exists(path) and not self.exists(f"{path}/.")

    def read(
        self, path: str, bytes_max: int, mark: SourceMark | None, where: KeyPath | str
    ) -> bytes | None:
        """Return a file's content, or None after recording why it cannot be read."""
        if path not in self.used_files:
            if len(self.used_files) >= FILES_MAX:
                self.problems.add(mark, where, f"the project has more than {FILES_MAX:,} files")
                raise LoadAborted
            self.used_files[path] = None
        if not _is_valid_path(path):
            self.problems.add(mark, where, f"{path[:80]!r} is not a valid file path")
            return None
        try:
            content = self._file_system.read(path, bytes_max)
        except DrayError as error:
            self.problems.add(mark, where, error.message, error.hint)
            return None
        if content is None:
            self.problems.add(mark, where, f"there is no file {path}")
        elif len(content) > bytes_max:
            self.problems.add(mark, where, f"{path} is larger than {bytes_max:,} bytes")
            return None
        self._count_bytes_read(len(content or b""), mark, where)
        return content

    def _count_bytes_read(
        self, size_bytes: int, mark: SourceMark | None, where: KeyPath | str
    ) -> None:
        self._total_bytes_read += size_bytes
        if self._total_bytes_read > TOTAL_READ_BYTES_MAX:
            message = f"the project's files have more than {TOTAL_READ_BYTES_MAX:,} bytes in total"
            self.problems.add(mark, where, message, TOO_LARGE_HINT)
            raise LoadAborted

    def count_lines_and_bytes(self, path: str, bytes_max: int) -> tuple[int, int]:
        """Return the lines and bytes of a file that is read later; zeros if it cannot be read."""
        try:
            content = (
                self._file_system.read(path, bytes_max) if _is_valid_path(path) else None
            ) or b""
        except DrayError:  # reported when the file is loaded
            return 0, 0
        return max(content.count(b"\n"), content.count(b"\r")), len(content)

    def read_optional(
        self, path: str, bytes_max: int, where: KeyPath, size_hint: str = ""
    ) -> bytes | None:
        """Return a file's content; None if it is missing, or `read_failures[where]` has a reason.

        Raises:
            LoadAborted: The project has read too much.
        """
        if not _is_valid_path(path):
            return None
        if path not in self.used_files and len(self.used_files) >= FILES_MAX:
            self.read_failures[where] = (f"the project has more than {FILES_MAX:,} files", "")
            return None
        if (path, bytes_max) not in self._optional_file_cache:
            try:
                self._optional_file_cache[path, bytes_max] = self._file_system.read(path, bytes_max)
            except DrayError as error:
                self.read_failures[where] = (error.message, error.hint)
                return None
        content = self._optional_file_cache[path, bytes_max]
        self._count_bytes_read(len(content or b""), None, "")
        if content is None:
            return None
        if len(content) > bytes_max:
            self.read_failures[where] = (f"{path} is larger than {bytes_max:,} bytes", size_hint)
            return None
        self.used_files[path] = None
        return content

    def take_documents(
        self, path: str, mark: SourceMark | None, where: KeyPath | str
    ) -> list[Document]:
        """Return a Compose file's documents; the caller may modify them.

        Raises:
            UnreadableFile: It cannot be read.
            LoadAborted: It cannot be parsed.
        """
        documents = self.peek_documents(path, mark, where)
        del self._documents_by_path[path]
        self.anchored_keys.update(*(document.anchored_keys for document in documents))
        return documents

    def peek_documents(
        self, path: str, mark: SourceMark | None, where: KeyPath | str
    ) -> list[Document]:
        """Return a Compose file's documents from the cache; they must not be modified.

        Raises:
            UnreadableFile: It cannot be read.
            LoadAborted: It cannot be parsed.
        """
        if path not in self._documents_by_path:
            content = self.read(path, COMPOSE_BYTES_MAX, mark, where)
            if content is None:
                raise UnreadableFile
            self._documents_by_path[path] = read_documents(
                path, content, self.problems, self.budget
            )
        return self._documents_by_path[path]

    def interpolate(self, tree: MarkedDict, environment: Mapping[str, str]) -> None:
        """Replace the variables of a document, in place.

        Raises:
            LoadAborted: Their values make the project too large.
        """

        def lookup(name: str, mark: SourceMark | None, path: KeyPath) -> str | None:
            value = environment.get(name)
            self.used_variables.add(name)
            self.redactor.record_substitution(mark, name, value or "")
            self.charge_size_budget(0, mark, path, len(value or ""))
            if name in ("HOME", "PWD") and value and value.strip("/"):
                self._user_directories.add(value.rstrip("/") + "/")
            return value

        interpolate_tree(tree, lookup, self.problems, self.unset_variables)

    def is_below_user_directory(self, path: str) -> bool:
        """Return whether a path begins with `$HOME` or `$PWD`, if the files use that variable."""
        return f"{path}/".startswith(tuple(self._user_directories))

    def charge_size_budget(
        self, values: int, mark: SourceMark | None, where: KeyPath | str, characters: int = 0
    ) -> None:
        """Charge the size budget for what `extends`, a variable or a range adds.

        Raises:
            LoadAborted: There are too many.
        """
        if not self.budget.try_spend(values, characters):
            self.problems.add(mark, where, TOO_LARGE_MESSAGE, TOO_LARGE_HINT)
            raise LoadAborted

    def load_env_file(
        self,
        path: str,
        variables: MutableMapping[str, str],
        lookup: VariableLookup,
        mark: SourceMark | None = None,
        where: KeyPath | str = "",
        file_format: str = "",
    ) -> bool:
        """Add the variables of an env file, or record a problem; return whether it was read."""
        own_paths = self.request.env_files or ()
        if self.request.preview_seed and path not in own_paths and "label_file" not in where:
            self.stand_ins[path] = None
            return all(self.load_env_file(own, variables, lookup, mark, where) for own in own_paths)
        parse = _ENV_PARSERS_BY_FORMAT.get(file_format)
        if parse is None:
            message = f"{file_format!r} is not an env file format"
            self.problems.add(mark, where, message, "remove it, or write raw")
            return False
        content = self.read(path, ENV_FILE_BYTES_MAX, mark, where)
        if content is None:
            return False
        if where[:1] == ("services",) and is_encrypted(content):
            if where[2] == "label_file":
                message = f"{path} is encrypted with SOPS, but labels are not confidential"
                self.problems.add(mark, where, message, "use a plain file")
                return False
            if self.request.secret_scope is SecretScope.INTERPOLATION:
                return True
        try:
            report = parse_env_file(path, content, variables, lookup, self.resolver, parse)
        except DrayError as error:
            self.problems.add(mark, where, error.message, error.hint)
            return False
        except EnvFileError as error:
            self.problems.add((path, error.line, 1), "", error.message)
            return False
        self._record_env_report(path, content, report)
        return True

    def _record_env_report(self, path: str, content: bytes, report: EnvParseReport) -> None:
        self.has_encrypted_variables |= is_encrypted(content)
        self.charge_size_budget(0, (path, 1, 1), "", report.added_characters)
        for line, key, name in report.unset_references[
            : max(PROBLEMS_MAX - len(self.env_warnings), 0)
        ]:
            variable = f"the variable {name}" if name else "the variable after a $ in its value"
            warning = Problem(
                Position(path, line, 1),
                key,
                f"{variable} is not set: an empty string is used",
                "set it, or put the value in single quotes to keep the dollar sign",
                NoticeKind.UNSET_IN_ENV_FILE,
            )
            self.env_warnings[warning] = None

    def with_default_env_file(
        self, environment: Mapping[str, str], path: str
    ) -> dict[str, str] | MalformedEnvFallback:
        """Return an environment plus the project's `.env`; existing variables win.

        Raises:
            UnreadableFile: It cannot be read.
        """
        content = self.read(path, ENV_FILE_BYTES_MAX, None, "env file")
        if content is None:
            raise UnreadableFile
        added: dict[str, str] = {}
        try:
            report = parse_env_file(path, content, added, environment.get, self.resolver)
        except DrayError as error:
            hint = "; ".join(filter(None, (error.hint, "`--env-file /dev/null` skips it")))
            self.problems.add(None, "env file", error.message, hint)
            raise UnreadableFile from None
        except EnvFileError as error:
            mark = path, error.line, 1
            self.malformed_env_fallback = MalformedEnvFallback(
                environment, mark, error.message, content
            )
            return self.malformed_env_fallback
        self._record_env_report(path, content, report)
        return added | dict(environment)

    def with_env_files(
        self,
        environment: Mapping[str, str],
        paths: list[str],
        mark: SourceMark | None,
        where: KeyPath | str,
    ) -> dict[str, str]:
        """Return an environment plus some env files; existing variables win.

        Raises:
            UnreadableFile: One cannot be read: variables that it sets would be missing.
        """
        if isinstance(environment, MalformedEnvFallback):
            environment.was_env_file_needed = True  # Docker Swarm knows no `include`
        added: dict[str, str] = {}
        is_read = [self.load_env_file(path, added, environment.get, mark, where) for path in paths]
        if not all(is_read):
            raise UnreadableFile
        return added | dict(environment)


class MalformedEnvFallback(UserDict[str, str]):
    """The environment used when `.env` is malformed; it records whether that file was needed.

    `docker stack deploy` reads no `.env`, so the one beside a stack file may be a shell script.

    Attributes:
        mark: The malformed line.
        message: What is wrong with it.
        was_env_file_needed: Whether a missing variable was looked up that the file mentions.
    """

    def __init__(
        self, given: Mapping[str, str], mark: SourceMark, message: str, content: bytes
    ) -> None:
        """Wrap the process environment; no lookup has needed the file yet."""
        super().__init__(given)
        self.mark = mark
        self.message = message
        self.was_env_file_needed = False
        self._words_in_env_file = frozenset(re.findall(r"\w+", content.decode(errors="replace")))

    def __contains__(self, name: object) -> bool:
        """Return whether there is a variable."""
        is_set = super().__contains__(name)
        self.was_env_file_needed |= not is_set and name in self._words_in_env_file
        return is_set

    def __missing__(self, name: str) -> str:
        """Note that a variable is missing."""
        assert name not in self
        raise KeyError(name)


def _is_valid_path(path: str) -> bool:
    return posixpath.isabs(path) and "\0" not in path and len(path) <= 4096
