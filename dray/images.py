"""Parses and normalizes image references, and names the images that `dray up` uploads. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final
lazy import json
lazy from hashlib import sha256

from dray.names import dns_label

DOCKER_HUB: Final = "docker.io"  # the registry of references that name none
IMAGES_PER_QUERY_MAX: Final = 100  # images in one `ImageQuery`
LAYERS_MAX: Final = 512  # of an image that is sent by layer; Docker's overlay2 allows 128
HELD_CHAINS_MAX: Final = 512  # chain ids in one request for a copy
DISK_FULL_KEY: Final = "disk_full"  # in the context of an error: a limit has the same code
SPACE_FREED_KEY: Final = "space_freed"  # beside it: the leader has made room, so try again
HELD_LAYERS_KEY: Final = "held_layers"  # in the context of the error for an empty archive
# In the reason of a task that lacks a built image; a wait recognizes it, also from older nodes.
MISSING_BUILD_TEXT: Final = "was not found on a ready node"
PROJECT_IMAGE_HOST: Final = "dray.invalid"  # in the names of tenants' images on nodes
_LEGACY_HUB_HOST: Final = "index.docker.io"
_DIGEST_PATTERN: Final = re.compile(r"sha256:[0-9a-f]{64}")
_DIGEST_ABBREVIATION_PATTERN: Final = re.compile(r"(sha256:[0-9a-f]{12})[0-9a-f]{52}")

_UPLOADED_TAG_PATTERN: Final = re.compile(r":(?:.*-)?dray-[0-9a-f]{12}$")
_COPY_TAG_PATTERN: Final = re.compile(r":dray-copy-[0-9a-f]{16}$")
_TAG_LENGTH_MAX: Final = 128
_REFERENCE_LENGTH_MAX: Final = 1024  # more than a name of 255, a tag and a digest
_NAME_LENGTH_MAX: Final = 255
# [HOST[:PORT]/]NAME[:TAG][@DIGEST], by the grammar of Docker's package `reference`.
_DOMAIN_COMPONENT: Final = r"[a-zA-Z0-9]+(?:-+[a-zA-Z0-9]+)*"
_PATH_COMPONENT: Final = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_REFERENCE_PATTERN: Final = re.compile(
    rf"((?:(?:{_DOMAIN_COMPONENT}(?:\.{_DOMAIN_COMPONENT})*|\[[0-9a-fA-F:]+\])(?::[0-9]+)?/)?{_PATH_COMPONENT}(?:/{_PATH_COMPONENT})*)"
    r"(?::[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?"
    r"(?:@[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,})?"
)


def is_reference(text: str) -> bool:
    """Return whether a string is a valid image reference."""
    match = _REFERENCE_PATTERN.fullmatch(text) if len(text) <= _REFERENCE_LENGTH_MAX else None
    return match is not None and len(match[1]) <= _NAME_LENGTH_MAX


def sent_reference(reference: str, image_id: str) -> str:
    """Return the content-addressed name under which `dray up` uploads an image to nodes."""
    name, tag = _split_tag(reference)
    content = f"dray-{image_id.removeprefix('sha256:')[:12]}"
    if tag == "latest":
        return f"{name}:{content}"
    return f"{name}:{tag[: _TAG_LENGTH_MAX - len(content) - 1]}-{content}"


def imported_reference(reference: str, image_id: str) -> str:
    """Return the name under which nodes keep an image that was found on one, by content or id."""
    name, tag = _split_tag(reference)
    content = f"-compose-dray-{image_id.removeprefix('sha256:')[:12]}"
    return f"{name}:{tag[: _TAG_LENGTH_MAX - len(content)]}{content}"


def _split_tag(reference: str) -> tuple[str, str]:
    name, tag = reference.partition("@")[0], "latest"
    if ":" in name.rpartition("/")[2]:  # a registry's port is no tag
        name, _, tag = name.rpartition(":")
    return name, tag


def compute_content_digest(inspection: Mapping[str, Any]) -> str:
    """Return a digest of the parts of an inspected image that affect a running container."""
    parts = {key: inspection.get(key) for key in ("Os", "Architecture", "Variant", "RootFS")}
    # Engines differ in which unset fields they include. Only the classic store has the parent's id.
    config = inspection.get("Config") or {}
    parts["Config"] = {key: value for key, value in config.items() if value and key != "Image"}
    return f"sha256:{sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()}"


def is_sent(reference: str) -> bool:
    """Return whether a reference names an image that `dray up` uploaded."""
    return _UPLOADED_TAG_PATTERN.search(reference) is not None


def strip_content_tag(reference: str) -> str:
    """Return an uploaded or imported image's name in its file; any other reference unchanged."""
    if not is_sent(reference):
        return reference
    return re.sub(r"(:|-compose-|-)dray-[0-9a-f]{12}$", "", reference)


def is_imported(reference: str) -> bool:
    """Return whether `imported_reference` has made a reference; `is_sent` then holds too."""
    return is_sent(reference) and reference[:-12].endswith("-compose-dray-")


def is_copy(reference: str) -> bool:
    """Return whether a reference is the name that an image got as a copy from another node."""
    return _COPY_TAG_PATTERN.search(reference) is not None


def has_same_content(reference: str, other: str) -> bool:
    """Return whether two references are names that `dray up` gave to one image."""
    is_same = reference.rpartition("-")[2] == other.rpartition("-")[2]
    return is_same and is_sent(reference) and is_sent(other)


def is_named_after(reference: str, image_id: str, content_digest: str) -> bool:
    """Return whether a name from `dray up` or an import was derived from this id or content."""
    prefix = f"sha256:{reference[-12:]}"
    return is_sent(reference) and (image_id.startswith(prefix) or content_digest.startswith(prefix))


def is_meant(reference: str, image_id: str, found_id: str) -> bool:
    """Return whether the local image with this name is the same as another host's.

    A content-addressed name is enough. Ids may differ: the classic image store uses the config
    digest, containerd's store the manifest digest.

    Args:
        reference: The name.
        image_id: The id on the other host.
        found_id: The id on this one; empty: there is none of that name.
    """
    return bool(found_id) and (is_sent(reference) or found_id == image_id)


def names_registry(reference: str) -> bool:
    """Return whether a reference begins with a registry host, by Docker's rules."""
    first, separator, _ = reference.partition("/")
    is_host = "." in first or ":" in first or first == "localhost" or first != first.lower()
    return bool(separator) and is_host


def registry_of(reference: str) -> str:
    """Return the host of the registry that a reference means, as credentials are keyed."""
    host = reference.partition("/")[0] if names_registry(reference) else DOCKER_HUB
    return DOCKER_HUB if host == _LEGACY_HUB_HOST else host


def full_name(reference: str) -> str:
    """Normalize an image reference: add the default tag and drop the Docker Hub prefix."""
    name, at, digest = reference.partition("@")
    prefix, slash, last = name.rpartition("/")
    if at:
        last = last.partition(":")[0]
    elif ":" not in last:
        last += ":latest"
    name = f"{prefix}{slash}{last}".removeprefix(f"{DOCKER_HUB}/").removeprefix("library/")
    return f"{name}{at}{digest}"


def repository_of(reference: str) -> str:
    """Return a normalized reference without tag and digest."""
    return full_name(reference.partition("@")[0]).rpartition(":")[0]


def is_digest(text: str) -> bool:
    """Return whether a string is a digest that an image can be pinned to."""
    return _DIGEST_PATTERN.fullmatch(text) is not None


def abbreviate_digests(text: str) -> str:
    """Return a string with its digests cut to 12 digits, as Docker shows ids."""
    return _DIGEST_ABBREVIATION_PATTERN.sub(r"\1", text)


def project_image_name(project: str, reference: str) -> str:
    """Return the name under which nodes keep an image that a tenant's project may use.

    The tag makes it unique; the rest is for readers of `docker ps`. No registry has this host.
    """
    tag = sha256(f"{project} {full_name(reference)}".encode()).hexdigest()[:32]
    name = dns_label(repository_of(reference).rpartition("/")[2]) or "image"
    return f"{PROJECT_IMAGE_HOST}/{dns_label(project)}/{name}:{tag}"


def reference_for_copied_image(reference: str) -> str:
    """Return the name that an image gets when it is copied from another node.

    Only a pull gives an image a digest, so a copy has its digest in a tag.
    """
    digest = reference.partition("@")[2]
    if not digest:
        return reference
    return f"{repository_of(reference)}:dray-copy-{digest.partition(':')[2][:16]}"


def spare_image_name(project: str, reference: str) -> str:
    """Return the name under which a node keeps a project's unpinned image for a failover.

    The image's own tag belongs to the node's users. This one records that the project has run it.
    """
    tag = sha256(f"{project} {full_name(reference)}".encode()).hexdigest()[:16]
    return f"{repository_of(reference)}:dray-copy-{tag}"
