"""Determines which image platforms a node can run, and parses registry credentials.

Linux passes programs of other processors to interpreters registered with binfmt_misc. Each has a
file with a pattern that contains the processor's number in the ELF format.
Source: Documentation/admin-guide/binfmt-misc.rst of the kernel; elf.h for the numbers.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
import struct
from collections.abc import Iterable
from typing import Final

from dray.node.runtime.interface import RefusalKind, Refused, RegistryCredentials

_ARCHITECTURE_BY_ELF_MACHINE: Final = {
    3: "386",
    21: "ppc64le",
    22: "s390x",
    40: "arm",
    62: "amd64",
    183: "arm64",
    243: "riscv64",
    258: "loong64",
}
# True of most of these processors.
_COMPATIBLE_ARCHITECTURES: Final = frozenset({("amd64", "386"), ("arm64", "arm")})
_BINFMT_MAGIC_PATTERN: Final = re.compile(r"^magic ([0-9a-f]+)$", re.MULTILINE)
_ELF_MAGIC: Final = b"\x7fELF"
_ELF_BIG_ENDIAN: Final = 2


def is_foreign_platform(image: str, node: str) -> bool:
    """Return whether a node cannot run images of a platform natively.

    Args:
        image: "linux/arm64/v8"; False if it is empty or unknown.
        node: "linux/amd64".
    """
    image_parts, node_parts = image.split("/")[:2], node.split("/")[:2]
    if len(image_parts) < 2 or not all(image_parts) or "unknown" in image_parts:
        return False
    return image_parts != node_parts and not (
        image_parts[0] == node_parts[0]
        and (node_parts[1], image_parts[1]) in _COMPATIBLE_ARCHITECTURES
    )


def parse_emulated_architectures(handlers: Iterable[str]) -> frozenset[str]:
    """Return the emulated architectures.

    Args:
        handlers: Contents of binfmt_misc's files.
    """
    emulated = set()
    for text in handlers:
        magic = _BINFMT_MAGIC_PATTERN.search(text)
        if magic is None or not text.startswith("enabled") or len(magic[1]) % 2:
            continue
        pattern = bytes.fromhex(magic[1])
        if len(pattern) >= 20 and pattern.startswith(_ELF_MAGIC):
            is_big = pattern[5] == _ELF_BIG_ENDIAN
            machine = int.from_bytes(pattern[18:20], "big" if is_big else "little")
            emulated.add(_ARCHITECTURE_BY_ELF_MACHINE.get(machine, ""))
    return frozenset(emulated - {""})


def build_elf_headers() -> dict[str, bytes]:
    """Return the start of an executable for each architecture, as emulators recognize it."""
    headers = {}
    for machine, name in _ARCHITECTURE_BY_ELF_MACHINE.items():
        width = 1 if name in ("386", "arm") else 2  # ELFCLASS32, ELFCLASS64
        order, encoding = (">", _ELF_BIG_ENDIAN) if name == "s390x" else ("<", 1)
        fields = (_ELF_MAGIC, width, encoding, 1, 2, machine)  # EV_CURRENT, ET_EXEC
        headers[name] = struct.pack(f"{order}4s3B9x2H44x", *fields)
    return headers


def parse_credentials(content: bytes, registry: str) -> RegistryCredentials | Refused:
    """Return the credentials in an entry of Docker's `auths`: a password, or tokens."""
    try:
        entry = json.loads(content)
        tokens = [str(entry.get(key) or "") for key in ("identitytoken", "registrytoken")]
        if entry.get("auth"):
            text = base64.b64decode(entry["auth"], validate=True).decode()
            username, _, password = text.partition(":")
            return RegistryCredentials(username, password, *tokens)
        if any(tokens):
            return RegistryCredentials("", "", *tokens)
        return RegistryCredentials(str(entry["username"]), str(entry["password"]))
    except ValueError, KeyError, AttributeError, binascii.Error:
        return Refused(
            RefusalKind.IMAGE_DENIED,
            f"the credentials for {registry} are not a valid entry of Docker's `auths`",
        )
