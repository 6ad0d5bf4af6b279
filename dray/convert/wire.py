"""Defines the wire protocol's size limits, as listed in proto/README.md.

Both sides enforce the limits: a sender never exceeds them, and a receiver rejects what does.
"""

from __future__ import annotations

from typing import Final

from dray.errors import InvalidRequest

MESSAGE_BYTES_MAX: Final = 4_194_304  # gRPC's own default of what a receiver takes
PAGE_ITEMS_MAX: Final = 1_000  # items of one page: about 1 MiB of tasks, well below a message
CHUNK_BYTES_MAX: Final = 65_536  # a chunk of output, logs or an archive; small for flow control
CONTENT_BYTES_MAX: Final = 500_000  # a config or secret, as Docker limits them
SERVICE_SPEC_BYTES_MAX: Final = 262_144  # a service: 15 of the largest share one message
PROJECT_CHUNK_BYTES: Final = (
    1_048_576  # of a chunked transfer; a chunk ends with the item that exceeds it
)
HOST_FILE_BYTES_MAX: Final = 3_000_000  # of a file that `dray import compose` reads from a node
SOURCE_BYTES_MAX: Final = 2_048  # of a `ProjectSource`: a page of 1,000 projects fits in a message
PROJECT_BYTES_MAX: Final = 536_870_912  # a project: a quarter of what etcd holds by default


def service_too_large_error(
    service: str, size_bytes: int, environment_bytes: int
) -> InvalidRequest:
    """Return the error for a service larger than `SERVICE_SPEC_BYTES_MAX`.

    Args:
        environment_bytes: How much of that is its environment.
    """
    hint = "make it smaller, or move parts of it into the image"
    if environment_bytes * 2 > size_bytes:
        hint = (
            f"{environment_bytes} bytes of it are environment variables: put long values "
            "into `configs` or `secrets`, which are files in the container"
        )
    return InvalidRequest(
        f"services.{service} has {size_bytes} bytes; the limit is {SERVICE_SPEC_BYTES_MAX}",
        hint=hint,
        context={"field": f"services.{service}"},
    )
