"""Parses the names of bundles on the command line: a file, or a URL with its checksum."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from dray.errors import UsageError


@dataclass(frozen=True, slots=True)
class BundleUrl:
    """Where to download a bundle, and its SHA-256 in lower case."""

    url: str = field(repr=False)
    sha256: str


def parse_bundle_url(text: str) -> BundleUrl | None:
    """Return the parts of `URL#sha256=CHECKSUM`; None for the name of a file.

    Raises:
        UsageError: It is a URL without a checksum. Hosts run the bundle as root.
    """
    if not re.match(r"https?://", text, re.IGNORECASE):
        return None
    match = re.fullmatch(r"([!-~]{1,4000})#sha256=([0-9a-fA-F]{64})", text)
    if match is None:
        raise UsageError(
            "a bundle's URL must end in its checksum, and contain no spaces",
            hint="write URL#sha256=CHECKSUM, with the 64 digits from the release's SHA256SUMS",
        )
    return BundleUrl(match[1], match[2].lower())
