"""Puts a chunk back in front of a stream."""

from __future__ import annotations

from collections.abc import AsyncIterator


async def prepend_chunk(first: bytes, others: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield a chunk that was read ahead, then the rest of its stream."""
    yield first
    async for chunk in others:
        yield chunk
