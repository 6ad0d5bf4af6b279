"""Defines API messages for uploading, pulling and inspecting images on nodes."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "FetchImageResponse",
    "ImageFetch",
    "ImageIdentity",
    "ImageInfo",
    "ImageLayers",
    "ImageLookup",
    "ImageQuery",
    "InspectImagesResponse",
    "LoadImageResponse",
]


@dataclass(frozen=True, slots=True)
class ImageLayers:
    """The layers of an image whose archive may omit those that the node has.

    Attributes:
        digests: The digests of their uncompressed content, the lowest first; at most 512.
        related: References of at most 100 images that may share layers with it. A tenant's upload
            reuses only layers of these, and only if its project has them.
    """

    digests: tuple[str, ...] = ()
    related: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ImageIdentity:
    """Which image an archive holds.

    Attributes:
        reference: The reference that tasks name.
        image_id: The engine's id of it.
        layers: Its layers, if its name is from `dray.images.sent_reference`. None: the archive is
            complete, and names the image.
    """

    reference: str
    image_id: str
    layers: ImageLayers | None = None


@dataclass(frozen=True, slots=True)
class LoadImageResponse:
    """The result of an image upload: bytes received, or 0 if the node already had the image."""

    header: ResponseHeader = NO_HEADER
    copied_bytes: int = 0


@dataclass(frozen=True, slots=True)
class ImageFetch:
    """An image that a node should pull, unless it already has it.

    Attributes:
        reference: Its reference, as tasks name it.
        platform: "linux/arm64"; empty: the node's own.
        auth: How to log in to the registry: the JSON of one entry of Docker's `auths`; never shown.
            Empty: without.
    """

    reference: str
    platform: str = ""
    auth: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class FetchImageResponse:
    """The progress of an image pull, in bytes; a total of 0 is not known yet."""

    header: ResponseHeader | None = None
    done_bytes: int = 0
    total_bytes: int = 0


@dataclass(frozen=True, slots=True)
class ImageLookup:
    """An image to look up, without pulling it.

    Attributes:
        reference: Its reference.
        image_id: Id of a local image of that repository, which is meant instead; empty: none.
        platform: "linux/arm64": a local image of another platform counts as missing. Empty: any.
        auth: As `ImageFetch.auth`.
        held_chains: For a copy between nodes: the chain ids of layers that the archive may omit.
    """

    reference: str
    image_id: str = ""
    platform: str = ""
    auth: bytes = field(default=b"", repr=False)
    held_chains: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ImageQuery:
    """At most 100 images to look up in a node's engine, or with `in_registry` in their registry."""

    images: tuple[ImageLookup, ...] = ()
    in_registry: bool = False


@dataclass(frozen=True, slots=True)
class ImageInfo:
    """The result of looking up one image.

    Attributes:
        index: Position of the image in the query.
        image_id: The engine's id of it; empty: the node lacks it, or the registry was asked.
        digests: Its digests in its repository; none: it was built or loaded, or there is a problem.
        problem: Why the registry gave no digest; empty: it gave one, or was not asked.
    """

    index: int = 0
    image_id: str = ""
    digests: tuple[str, ...] = ()
    problem: str = ""


@dataclass(frozen=True, slots=True)
class InspectImagesResponse:
    """The result for one image of a query."""

    header: ResponseHeader | None = None
    image: ImageInfo = ImageInfo()
