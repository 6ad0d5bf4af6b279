"""Hides secrets in the output of other programs, which dray quotes in CI logs and chats.

Known values, such as those of a task's variables, are hidden wherever they occur. Any other text
keeps all but the passwords in its URLs, assignments, headers and command-line options. Specs are
not guessed at: see `dray.cluster.confidential`. The functions are pure, and take linear time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from typing import Final

HIDDEN: Final = "(hidden)"
"""Stands for a value. Schedulers refuse it in a spec that does not come from Compose files."""
# Keys of a service whose values are shown even if others may come from an encrypted env file.
PUBLIC_PATHS: Final = ("image", "deploy.replicas", "deploy.resources", "secrets", "configs")
_KNOWN_LENGTH_MIN: Final = 6  # characters; a shorter value would match ordinary words
_KNOWN_VALUES_MAX: Final = 1000

_NAME_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SECRET_WORD: Final = re.compile(
    r".*(?:passw|passphrase|passcode|secret|credential|apikey|authorization).*"
    r"|.*(?:token|pwd|salt)s?|(?!bypass|compass).*pass|pw|psk|pepper|creds|basicauth|digestauth"
)
# These also occur in harmless names, such as AUTH_URL and KEY_PREFIX.
_SECRET_LAST_WORD: Final = re.compile(r".*(?:keys?|auth)|cookie|jwt|pat|sig|signature|webhook")
# The name of a setting about a secret, such as DB_PASSWORD_FILE.
_HARMLESS_LAST_WORD: Final = re.compile(
    r"file|path|dir|name|ttl|timeout|lifetime|expiry|expiration|length|enabled|stdin|method|type"
    r"|rule|port|middlewares|entrypoints"
)
_SWITCHES: Final = frozenset({"", "true", "false", "yes", "no", "on", "off", "none"})

_VALUE: Final = r"""(?:"[^"\n]*+"?|'[^'\n]*+'?|[^\s"'`][^\s`]*+)"""
_VALUE_PATTERN: Final = re.compile(rf"(?:(?i:bearer|basic|token) ++)?{_VALUE}")
_QUERY_VALUE_PATTERN: Final = re.compile(r"""[^\s&"'`]+""")
# A name, and what separates it from a value: NAME=, ['name'] = , "name": , ('NAME', , Name: ,
# --name .
_NAME_PATTERN: Final = re.compile(
    r"""(?<![\w.-])([\w.-]++)((?:["']\]?)? ?=>? ?|["']: *+|["'], ?(?=["'])|: ++| ++)"""
)
_WORD_PATTERN: Final = re.compile(r"\S+")
# Each has the text to keep as its first group.
_PATTERNS: Final = tuple(
    re.compile(pattern)
    for pattern in (
        r"(?s)(-----BEGIN [A-Z ]{0,30}PRIVATE KEY-----).*",
        r"(\bBearer )[\w.~+/=-]{8,}",
        r"""((?i:\bidentified by|\bpassword) )'[^'\n]*+'""",
        rf"((?<!\S)(?:requirepass|masterauth) ++){_VALUE}",
        r"(//hooks\.slack\.com/|/api/webhooks/|//api\.telegram\.org/bot)\S+",
    )
)
# Options that take a password only in these programs.
_OPTIONS_BY_PROGRAM: Final = tuple(
    (re.compile(rf"\b(?:{programs})\b"), re.compile(rf"((?<!\S)(?:{option})){_VALUE}"))
    for programs, option in (
        (r"mysql\w{0,9}|mariadb", "-p"),
        (r"mongo\w{0,9}|sshpass|mosquitto_[ps]ub|login", "-p ?"),
        (r"(?:redis|valkey|keydb)-cli", "-a "),
        (r"sqlcmd", "-P ?"),
        (r"ldap\w{0,9}", "-w "),
        (r"curl|wget|etcdctl", r"""(?:-u ?|--user[ =])["']?[^\s:]{0,200}+:"""),
    )
)


def _is_secret_name(name: str) -> bool:
    """Return whether the name of a variable, label or option suggests a secret."""
    words = [word.lower() for word in _NAME_WORD.findall(name[-256:])]
    if not words or _HARMLESS_LAST_WORD.fullmatch(words[-1]) or words[0] in ("max", "min"):
        return False
    return (
        any(map(_SECRET_WORD.fullmatch, words))
        or _SECRET_LAST_WORD.fullmatch(words[-1]) is not None
        or words[-2:] in (["webhook", "url"], ["key", "base"])
    )


def hide_value(name: str, value: str) -> str:
    """Return a build argument for the output of its build: hidden whole, or without its secrets."""
    if value.lower() not in _SWITCHES and _is_secret_name(name):
        return HIDDEN
    return hide_secrets(value)


def list_secret_values(texts: Iterable[str]) -> list[str]:
    """Return what output must not show of variables' values and secrets: each of their lines."""
    lines = {line.strip() for text in texts for line in text.splitlines()}
    known = (line for line in lines if len(line) >= _KNOWN_LENGTH_MIN)
    return sorted(known, key=lambda value: (len(value), value))[:_KNOWN_VALUES_MAX]


def hide_known_values(output: bytes, values: Iterable[str]) -> bytes:
    """Return a program's output without these values, of which one may contain another."""
    for value in sorted(values, key=len, reverse=True):
        output = output.replace(value.encode(errors="replace"), HIDDEN.encode())
    return output


def hide_known_text(text: str, values: Iterable[str]) -> str:
    """Return a text without these values, like `hide_known_values`."""
    return hide_known_values(text.encode(errors="replace"), values).decode(errors="replace")


def hide_arguments(message: str, command: Sequence[str]) -> str:
    """Return an engine's error without the arguments in a command that was written as one word."""
    if command and (found := re.match(r"\s*[^\s=]+[\s=]", command[0])):
        for text in (command[0], json.dumps(command[0], ensure_ascii=False)[1:-1]):
            message = message.replace(text, found[0] + HIDDEN)
    return message


def hide_secrets(text: str) -> str:
    """Return a text without the secrets in its URLs, assignments, headers and options."""
    if "@" in text:
        text = _WORD_PATTERN.sub(lambda word: _hide_login(word[0]), text)
    for pattern in _PATTERNS:
        text = pattern.sub(rf"\1{HIDDEN}", text)
    for programs, option in _OPTIONS_BY_PROGRAM:
        if program := programs.search(text):
            text = text[: program.end()] + option.sub(rf"\1{HIDDEN}", text[program.end() :])
    return _hide_named_values(text)


def _hide_login(word: str) -> str:
    """Hide the password before the last "@"; people do not escape what it contains."""
    head, at, host = word.rpartition("@")
    scheme, slashes, login = head.partition("://")
    if not slashes:  # also user:password@tcp(host), but not an image's tag and digest
        scheme, login = "", head
    user, colon, password = login.partition(":")
    if not at or host.startswith("sha256:") or "/" in user or re.match(r"\d{1,5}/", password):
        return word
    if colon and password and not user.endswith(("mailto", "sftp")):
        return f"{scheme}{slashes}{user}:{HIDDEN}@{host}"
    # Over HTTP, a user without a password is a token.
    return f"{scheme}://{HIDDEN}@{host}" if scheme.endswith(("http", "https")) else word


def _hide_named_values(text: str) -> str:
    parts, done = [], 0
    for match in _NAME_PATTERN.finditer(text):
        name, separator = match.groups()
        if match.start() < done or not _is_assignment(name, separator) or not _is_secret_name(name):
            continue
        is_query = text[match.start() - 1 : match.start()] in ("?", "&")
        if not separator.strip() and text.startswith("-", match.end()):
            continue  # the next option
        value = (_QUERY_VALUE_PATTERN if is_query else _VALUE_PATTERN).match(text, match.end())
        if value and value[0].strip("\"',;)").lower() not in _SWITCHES:
            parts += [text[done : match.end()], HIDDEN]
            done = value.end()
    return "".join(parts) + text[done:]


def _is_assignment(name: str, separator: str) -> bool:
    """Tell an assignment from prose, such as "invalid token: expired"."""
    if not separator.strip():
        return name.startswith("-")
    if "," in separator:  # a constant's definition, not a list of words
        return name.isupper()
    is_word = name.isalpha() and name.islower() and name != "password"
    return not (separator.startswith(":") and is_word)
