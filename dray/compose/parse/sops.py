"""Recognises files that SOPS has encrypted, and restricts the keys that their metadata names."""

from __future__ import annotations

import enum
import json
import re
from collections.abc import Collection
from typing import Final

lazy import yaml

from dray.utils.utf8 import decode_text


class SopsFormat(enum.Enum):
    """A file format, by the name that `sops --input-type` takes."""

    YAML = "yaml"
    JSON = "json"
    DOTENV = "dotenv"
    INI = "ini"
    BINARY = "binary"


_BASE64: Final = r"[A-Za-z0-9+/=\\]*+"  # JSON may escape a slash
_ENCRYPTED_VALUE_PATTERN: Final = re.compile(
    rf"ENC\[AES256_GCM,data:{_BASE64},iv:{_BASE64},tag:{_BASE64},type:[a-z]++\]"
)
_METADATA_PATTERNS: Final = {
    SopsFormat.DOTENV: re.compile(r"^sops_mac=", re.MULTILINE),
    SopsFormat.INI: re.compile(r"^\[sops\]\r?$", re.MULTILINE),
    SopsFormat.YAML: re.compile(r"^sops:", re.MULTILINE),
}
_CRLF_DOTENV_PATTERN: Final = re.compile(rb"^sops_mac=[^\r\n]*+\r\n", re.MULTILINE)
# The metadata that names no key.
_NEUTRAL_FIELDS: Final = frozenset(
    {
        "encrypted_comment_regex", "encrypted_regex", "encrypted_suffix", "lastmodified", "mac",
        "mac_only_encrypted", "unencrypted_comment_regex", "unencrypted_regex",
        "unencrypted_suffix", "version",
    }
)  # fmt: skip
_INI_ENTRY_PATTERN: Final = re.compile(
    r'^(\w++) *+= *+("""[A-Za-z0-9+/=:. \r\n-]*+"""|(?!""")[^\r\n]*+)', re.MULTILINE | re.ASCII
)
_YAML_METADATA_PATTERN: Final = re.compile(r"^sops:\r?\n((?:(?: [^\n]*+|\r)?\n)++)", re.MULTILINE)
_YAML_DEPTH_MAX: Final = 100


def _extract_ascii(content: bytes) -> str:
    """Return the ASCII characters of a file, among which are all markers of SOPS.

    A secret may be any bytes, so ciphertext that is not recognised would be deployed as the secret.
    Without NUL bytes, it is also recognised in an encoding that `normalize_file` then refuses.
    """
    return content.replace(b"\0", b"").decode("ascii", "ignore")


def normalize_file(content: bytes, file_format: SopsFormat) -> bytes:
    """Return an encrypted file as sops wrote it, before git or an editor saved it again.

    Raises:
        ValueError: Its encoding is not supported; the message quotes nothing.
    """
    if file_format is SopsFormat.YAML:
        try:
            text: str = yaml.reader.Reader(content).prefix(len(content))
        except yaml.reader.ReaderError as error:
            raise ValueError(f"{error.reason}; save the file as UTF-8") from None
        return text.strip("\ufeff\0").encode()  # the reader keeps the mark, and appends a NUL
    text = decode_text(content)
    if file_format is not SopsFormat.DOTENV:
        return text.encode()
    # A byte-order mark stays: sops makes the plaintext's part of the first name.
    return content.replace(b"\r\n", b"\n") if _CRLF_DOTENV_PATTERN.search(content) else content


def is_encrypted(content: bytes) -> bool:
    """Return whether a file has SOPS ciphertext, even if it is too damaged to decrypt."""
    return _ENCRYPTED_VALUE_PATTERN.search(_extract_ascii(content)) is not None


def count_yaml_documents(content: bytes) -> int:
    """Return the number of documents in an encrypted YAML file; each has its own metadata."""
    return _extract_ascii(content).count("\nsops:")


def detect_format(content: bytes, path: str = "") -> SopsFormat | None:
    """Return the format of an encrypted file; None if it has no SOPS metadata.

    A binary file is stored as JSON with the one key `data`. Only the name tells the two apart.
    """
    text = _extract_ascii(content)
    if text.lstrip().startswith("{"):
        try:
            keys = json.loads(content).keys()
        except ValueError, RecursionError:
            return None
        if keys == {"data", "sops"} and not path.endswith(".json"):
            return SopsFormat.BINARY
        return SopsFormat.JSON if "sops" in keys else None
    return next((kind for kind, mark in _METADATA_PATTERNS.items() if mark.search(text)), None)


def restrict_key_types(
    content: bytes, file_format: SopsFormat, key_types: Collection[str]
) -> bytes | None:
    """Return an encrypted file with only some types of keys, such as "age", in its metadata.

    sops contacts every key service that a file names, and has no option to prevent that. The keys
    are not covered by the file's MAC, so the result decrypts to the same bytes.

    Returns:
        None if the file is not laid out as sops writes it, so that it might hide other keys.
    """
    fields = _NEUTRAL_FIELDS.union(key_types)
    restrict = {
        SopsFormat.YAML: _restrict_yaml,
        SopsFormat.DOTENV: _restrict_dotenv,
        SopsFormat.INI: _restrict_ini,
    }.get(file_format, _restrict_json)
    try:
        text = restrict(content.decode(), fields)
    except ValueError, RecursionError:
        return None
    return None if text is None else text.encode()


def _restrict_json(text: str, fields: Collection[str]) -> str | None:
    document = json.loads(text)
    # Go matches the names of JSON fields in any case.
    names = [name for name in document if name.casefold() == "sops"]
    if names != ["sops"] or not isinstance(document["sops"], dict):
        return None
    document["sops"] = {name: value for name, value in document["sops"].items() if name in fields}
    return json.dumps(document)


def _restrict_dotenv(text: str, fields: Collection[str]) -> str:
    def is_kept(line: str) -> bool:
        name = line.partition("=")[0].strip()
        return not name.startswith("sops_") or name[5:].partition("__")[0] in fields

    return "\n".join(filter(is_kept, text.split("\n")))


def _restrict_ini(text: str, fields: Collection[str]) -> str | None:
    data, *sections = re.split(r"(?i)\[\s*+sops\s*+\]", text)
    if len(sections) != 1:
        return None
    entries = _INI_ENTRY_PATTERN.findall(sections[0])
    kept = (f"{name} = {value}\n" for name, value in entries if name.partition("__")[0] in fields)
    return f"{data}[sops]\n{''.join(kept)}"


def _restrict_yaml(text: str, fields: Collection[str]) -> str | None:
    """Edit the text, because a YAML writer would drop the encrypted comments."""

    def restrict_block(match: re.Match[str]) -> str:
        block = match[1]
        indent = len(block) - len(block.lstrip(" "))
        entries = re.split(rf"(?m)^(?= {{{indent}}}\w)", block)
        kept = (entry for entry in entries if entry.partition(":")[0].strip() in fields)
        return f"sops:\n{''.join(kept)}"

    text = _YAML_METADATA_PATTERN.sub(restrict_block, text.removesuffix("\n") + "\n")
    return text if _has_only_yaml_fields(text, fields) else None


def _has_only_yaml_fields(text: str, fields: Collection[str]) -> bool:
    """Return whether a parser finds no other metadata, however that is written."""
    loader, depth = getattr(yaml, "CBaseLoader", yaml.BaseLoader), 0
    try:
        for event in yaml.parse(text, loader):
            depth += isinstance(event, yaml.CollectionStartEvent)
            depth -= isinstance(event, yaml.CollectionEndEvent)
            is_tagged_key = depth <= 2 and getattr(event, "tag", None) not in (
                None,
                "tag:yaml.org,2002:merge",
            )
            if depth > _YAML_DEPTH_MAX or is_tagged_key or isinstance(event, yaml.AliasEvent):
                return False
        documents = list(yaml.compose_all(text, loader))
    except yaml.YAMLError:
        return False
    for document in documents:
        if not isinstance(document, yaml.MappingNode):
            return False
        for key, value in document.value:
            if key.value == "<<" or str(key.tag).endswith(":merge"):
                return False
            if str(key.value).casefold() == "sops" and not (
                isinstance(value, yaml.MappingNode)
                and all(str(name.value) in fields for name, _ in value.value)
            ):
                return False
    return True
