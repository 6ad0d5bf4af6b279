"""A backup to a file warns only of containers that may write to the volume."""

from __future__ import annotations

from argparse import Namespace
from contextlib import nullcontext
from io import StringIO
from types import SimpleNamespace

import pytest

from dray.cli.commands import volume as command
from dray.node.runtime.docker.core.storage import build_storage_report
from dray.views import VolumeTarget

TASK = {"dray.project": "shop", "dray.service": "db", "dray.slot": "1"}


@pytest.mark.parametrize(
    ("state", "labels", "writer"),
    [
        ("exited", {}, ""),
        ("created", {}, ""),
        ("running", {}, "shop-db-1"),
        ("restarting", {}, "shop-db-1"),
        ("paused", {}, "shop-db-1"),
        ("exited", TASK, "shop/db.1"),
    ],
)
async def test_a_stopped_foreign_container_is_no_writer(
    state, labels, writer, monkeypatch, tmp_path
):
    """It remains a user, which blocks a removal. A task may be restarted."""
    mounts = [{"Type": "volume", "Name": "data"}]
    container = {"Names": ["/shop-db-1"], "State": state, "Labels": labels, "Mounts": mounts}
    (volume,) = build_storage_report(
        [], [{"Name": "data", "Driver": "local"}], [container], {}
    ).volumes
    assert len(volume.users) == 1

    async def find(*_):
        return VolumeTarget("n1", "data"), volume

    async def back_up(*_, is_in_use):
        assert is_in_use == bool(writer)
        return 0, ""

    monkeypatch.setattr(command, "_find_one_volume", find)
    monkeypatch.setattr("dray.cli.base.connection.open_client", nullcontext)
    monkeypatch.setattr("dray.cli.workflows.storage.local_backups.back_up_volume", back_up)
    warnings = []
    context = SimpleNamespace(warn=warnings.append, out=StringIO())
    await command._back_up_volume(Namespace(volume="data", file=str(tmp_path / "f")), context)
    assert [text.split()[1] for text in warnings] == [writer] * bool(writer)
