"""Under `userns-remap`, a private file belongs to the user that its container knows."""

from __future__ import annotations

import hashlib
import os
from unittest.mock import AsyncMock

import pytest

from dray.model import ContentKind, ContentRef, FileMount
from dray.node.agent.core.container_request import ContentFileRequest
from dray.node.agent.tasks.contents import Content, ContentFileStore
from tests.support.builders import task_id


@pytest.mark.parametrize(
    ("uid", "has_host_users", "expected"),
    [
        ("33", False, (100_033, 200_000)),
        ("100033", False, (100_033, 200_000)),
        ("33", True, (33, 0)),
    ],
)
async def test_an_owner_is_shifted_once(tmp_path, monkeypatch, uid, has_host_users, expected):
    """A file of the server has the host's ids already, and `userns_mode: host` needs them."""
    owners = []
    monkeypatch.setattr(os, "fchown", lambda _, *owner: owners.append(owner))
    leader = AsyncMock(**{"fetch.return_value": Content(b"x")})
    files = ContentFileStore(leader, tmp_path, tmp_path, AsyncMock(return_value=(100_000, 200_000)))
    ref = ContentRef(ContentKind.SECRET, "key", "shop_key", hashlib.sha256(b"x").digest(), 1)
    request = ContentFileRequest(ref, FileMount("key", "/key", uid, mode=0o400), has_host_users)
    await files.write_task_files(task_id(1), "shop", [request], lambda content, *_: content)
    assert owners == [expected]
