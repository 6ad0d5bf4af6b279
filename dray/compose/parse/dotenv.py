"""Parses env files (`.env`, `env_file`, `label_file`).

`KEY=value`, `KEY: value`, `export KEY=value`, `KEY` alone (taken from the environment). Single
quotes are literal; double quotes know escapes and variables and may span lines; unquoted values end
at a line's end or at " #". The raw format takes each line after the first `=` as it is.

No message quotes a line: even a malformed name may be a part of a password or a private key.
"""

from __future__ import annotations

import re
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias
lazy import json

from dray.compose.parse.interpolate import (
    InterpolationError,
    MissingVariable,
    VariableLookup,
    substitute_variables,
)
from dray.compose.types import SecretResolver
from dray.errors import FailedPrecondition
from dray.utils.utf8 import NotUtf8, decode_text
lazy from dray.compose.parse.sops import (
    SopsFormat,
    count_yaml_documents,
    detect_format,
    is_encrypted,
)

ENV_FILE_BYTES_MAX: Final = 1_048_576  # maximum size of one env file
_ADDED_CHARACTERS_MAX: Final = 16_777_216  # characters that variables add to the values of one file

_LINE_END_PATTERN = re.compile(r"\r\n?|\n")
_QUOTED_VALUE_PATTERNS: Final = {
    quote: re.compile(rf"{quote}((?:[^{quote}\\]++|\\.)*+){quote}", re.DOTALL) for quote in "\"'"
}
_BACKSLASH_PAIR_PATTERN = re.compile(r"\\(.)", re.DOTALL)
_ESCAPE_SEQUENCE_PATTERN = re.compile(r'\\(?:[abcfnrtv$"\\]|0[0-9]{0,3})', re.ASCII)
_ESCAPE_REPLACEMENTS: Final = {
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    '"': '"',
    "\\": "\\",
    "$": "$$",
}
_INLINE_WHITESPACE: Final = "\t\v\f \x85\xa0"
_EXPORT_PREFIX_PATTERN = re.compile(r"export\s+")
_KEY_PUNCTUATION: Final = "_.-[]"


class EnvFileError(Exception):
    """An env file cannot be read.

    Attributes:
        line: The line, counted from 1.
        message: What is wrong with it.
    """

    def __init__(self, line: int, message: str) -> None:
        """Record the line and the message."""
        super().__init__(message)
        self.line = line
        self.message = message


@dataclass(slots=True)
class EnvParseReport:
    """The warnings and the size growth from parsing an env file.

    Attributes:
        unset_references: Values that refer to a variable which is not set: line, key, and that
            variable's name. The name is empty if it has no braces: in `pa$sword` it is the
            password.
        added_characters: Characters that variables have added to the values.
    """

    unset_references: list[tuple[int, str, str]] = field(default_factory=list)
    added_characters: int = 0


def parse_env(
    content: bytes, variables: MutableMapping[str, str], lookup: VariableLookup
) -> EnvParseReport:
    """Add the variables of an env file.

    Args:
        variables: Where they are added; what is there already can be referred to.
        lookup: The environment: wins over `variables` where a value refers to another.

    Raises:
        EnvFileError: A line is malformed.
    """
    return _EnvFileParser(_text(content), variables, lookup).parse()


def parse_raw_env(
    content: bytes, variables: MutableMapping[str, str], lookup: VariableLookup
) -> EnvParseReport:
    """Add the variables of an env file in the raw format: no quotes, no interpolation.

    Raises:
        EnvFileError: A line has no proper key.
    """
    for number, line in enumerate(_LINE_END_PATTERN.split(_text(content)), 1):
        stripped = line.lstrip()
        if not stripped or stripped.startswith("#"):
            continue
        key, separator, value = stripped.partition("=")
        if not key or any(character.isspace() for character in key):
            raise EnvFileError(number, "the line does not start with a variable name")
        if separator:
            variables[key] = value
        elif (inherited := lookup(key)) is not None:
            variables[key] = inherited
    return EnvParseReport()


def _text(content: bytes) -> str:
    try:
        text = decode_text(content)
    except NotUtf8 as error:
        raise EnvFileError(error.line, error.cause) from None
    return text if "\n" in text else text.replace("\r", "\n")


class _EnvFileParser:
    """Reads one file from its start to its end. Outside quotes, CR ends a line as LF does."""

    def __init__(
        self, text: str, variables: MutableMapping[str, str], lookup: VariableLookup
    ) -> None:
        self._text = text
        self._offset = 0
        self._variables = variables
        self._lookup_variable = lookup
        self._report = EnvParseReport()
        self._last_offset_and_line = (
            0,
            1,
        )  # an offset and its line, so that lines are counted once

    def parse(self) -> EnvParseReport:
        while self._skip_to_statement():
            start = self._offset
            key, is_inherited = self._parse_key()
            if " " in key or "\xa0" in key:
                raise self._make_error("the variable's name contains a space", start)
            if is_inherited:
                value = self._lookup_variable(key)
                if value is not None:
                    self._variables[key] = value
            else:
                self._variables[key] = self._parse_value(key)
        return self._report

    def _line_number_at(self, offset: int) -> int:
        start, line = self._last_offset_and_line
        line += len(_LINE_END_PATTERN.findall(self._text, start, offset))
        self._last_offset_and_line = (offset, line)
        return line

    def _make_error(self, message: str, offset: int) -> EnvFileError:
        return EnvFileError(self._line_number_at(offset), message)

    def _skip_to_statement(self) -> bool:
        """Move to the next statement, past blanks and comments; False at the end."""
        text, length = self._text, len(self._text)
        while self._offset < length:
            if text[self._offset].isspace():
                self._offset += 1
            elif text[self._offset] == "#":
                self._offset = self._find_line_end()
            else:
                return True
        return False

    def _find_line_end(self) -> int:
        end = _LINE_END_PATTERN.search(self._text, self._offset)
        return end.start() if end else len(self._text)

    def _parse_key(self) -> tuple[str, bool]:
        """Read a key and what separates it from its value; True if there is no value."""
        exported = _EXPORT_PREFIX_PATTERN.match(self._text, self._offset)
        if exported:
            self._offset = exported.end()
        start = self._offset
        for index in range(start, len(self._text)):
            character = self._text[index]
            if character in "=:\r\n":
                self._offset = index + 1
                if character in "=:":
                    self._skip_blanks()
                return self._text[start:index].rstrip(), character not in "=:"
            if (
                character in _INLINE_WHITESPACE
                or character in _KEY_PUNCTUATION
                or character.isalpha()
                or character.isnumeric()
            ):
                continue
            raise self._make_error(f"unexpected {character!r} in the variable's name", index)
        # The last line, without a line break: a name alone.
        self._offset = len(self._text)
        return self._text[start:].rstrip(), True

    def _skip_blanks(self) -> None:
        while self._offset < len(self._text) and self._text[self._offset] in _INLINE_WHITESPACE:
            self._offset += 1

    def _parse_value(self, key: str) -> str:
        start = self._offset
        quote = self._text[start : start + 1]
        if quote not in _QUOTED_VALUE_PATTERNS:
            self._offset = self._find_line_end()
            value = self._text[start : self._offset].partition(" #")[0].rstrip()
            return self._expand_variables(key, value, start)
        match = _QUOTED_VALUE_PATTERNS[quote].match(self._text, start)
        if match is None:
            raise self._make_error(f"the quoted value of {key[:80]} is not closed", start)
        self._offset = match.end()
        value = _BACKSLASH_PAIR_PATTERN.sub(
            lambda pair: quote if pair[1] == quote else pair[0], match[1]
        )
        return (
            value
            if quote == "'"
            else self._expand_variables(key, _ESCAPE_SEQUENCE_PATTERN.sub(_unescape, value), start)
        )

    def _expand_variables(self, key: str, value: str, offset: int) -> str:
        unset: set[str] = set()
        try:
            expanded = substitute_variables(value, self._find_variable, unset)
        except MissingVariable as error:
            raise self._make_error(
                f"required variable {error.name} is missing a value", offset
            ) from None
        except InterpolationError as error:
            message = (
                f"the value of {key[:80]} {error.redacted_message}; "
                "put it in single quotes to keep it"
            )
            raise self._make_error(message, offset) from None
        if unset:
            name = min(unset)
            shown = name if f"${{{name}}}" in value else ""
            self._report.unset_references.append((self._line_number_at(offset), key, shown))
        self._report.added_characters += max(len(expanded) - len(value), 0)
        if self._report.added_characters > _ADDED_CHARACTERS_MAX:
            raise self._make_error(
                f"variables add more than {_ADDED_CHARACTERS_MAX:,} characters to the file", offset
            )
        return expanded

    def _find_variable(self, name: str) -> str | None:
        value = self._lookup_variable(name)
        return self._variables.get(name) if value is None else value


def _unescape(match: re.Match[str]) -> str:
    body = match[0][1:]
    if body[0] == "0":
        digits = body[1:]
        is_octal = len(digits) == 3 and all(digit in "01234567" for digit in digits)
        return chr(int(digits, 8)) if is_octal and int(digits, 8) < 256 else match[0]
    return _ESCAPE_REPLACEMENTS.get(body, match[0])


_EnvParser: TypeAlias = Callable[[bytes, MutableMapping[str, str], VariableLookup], EnvParseReport]


def parse_env_file(
    path: str,
    content: bytes,
    variables: MutableMapping[str, str],
    lookup: VariableLookup,
    resolver: SecretResolver | None,
    parse: _EnvParser = parse_env,
) -> EnvParseReport:
    """Add the variables of an env file; see `parse_env`.

    Encrypting an env file does not change its meaning. Values of encrypted YAML, JSON and INI are
    taken literally.

    Raises:
        EnvFileError: A line is malformed.
        DrayError: It cannot be decrypted, or holds something other than variables.
    """
    if not is_encrypted(content):
        return parse(content, variables, lookup)
    resolver = require_resolver(resolver, path)
    file_format = detect_format(content, path)
    if file_format in (SopsFormat.DOTENV, SopsFormat.BINARY):
        return parse(resolver.decrypt(content, path), variables, lookup)
    if count_yaml_documents(content) > 1:  # as JSON, sops would print only the first
        raise FailedPrecondition(f"{path} has several YAML documents", hint="keep only one")
    plaintext = resolver.decrypt(content, path, as_json=True)
    try:
        document = json.loads(plaintext, parse_int=str, parse_float=str)
    except ValueError, RecursionError:
        raise FailedPrecondition(f"{path} does not hold variables") from None
    added: dict[str, str] = {}
    for section in document.values() if file_format is SopsFormat.INI else [document]:
        for name, value in section.items():
            if name in added:
                raise FailedPrecondition(f"{path} has {name!r} in two sections", hint="rename one")
            added[name] = _format_value(path, name, value)
    variables.update(added)
    return EnvParseReport()


def _format_value(path: str, name: str, value: Any) -> str:
    text = "" if value is None else json.dumps(value) if isinstance(value, bool) else value
    if not isinstance(text, str) or not name or "=" in name or "\0" in name + text:
        raise FailedPrecondition(
            f"{name[:80]!r} in {path} is not a variable",
            hint="an env file maps names to strings, numbers or booleans",
        )
    return text


def require_resolver(resolver: SecretResolver | None, path: str) -> SecretResolver:
    """Return the resolver that an encrypted file needs.

    Raises:
        FailedPrecondition: The load has none.
    """
    if resolver is None:
        raise FailedPrecondition(
            f"{path} is encrypted with SOPS, and no key is available here",
            hint="use `dray up`, or `dray sync add --age-key`",
        )
    return resolver
