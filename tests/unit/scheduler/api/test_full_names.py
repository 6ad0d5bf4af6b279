"""Names that two projects would have by chance."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import AlreadyExists
from dray.model import NetworkSpec, ProjectSpec, VolumeSpec
from dray.scheduler.api.writes.core.rules.full_names import check_full_names
from dray.scheduler.store.core.records import ProjectRecord
from tests.builders import a_snapshot


def test_a_full_name_belongs_to_one_project() -> None:
    """`my` and `my_shop` would otherwise share data; what is named on purpose is shared."""
    data = VolumeSpec("shop_data", "my_shop_data")
    snapshot = replace(
        a_snapshot(), projects={"my": ProjectRecord(ProjectSpec("my", volumes=(data,)))}
    )
    with pytest.raises(AlreadyExists, match="which project my has already"):
        check_full_names(
            snapshot, ProjectSpec("my_shop", volumes=(VolumeSpec("data", "my_shop_data"),))
        )
    for fine in (
        ProjectSpec("my", volumes=(data,)),
        ProjectSpec("my_shop", volumes=(VolumeSpec("data", "my_shop_data", external=True),)),
        ProjectSpec("my_shop", volumes=(VolumeSpec("x", "my_shop_data"),)),
        ProjectSpec("my_shop", networks=(NetworkSpec("data", "my_shop_data"),)),
    ):
        check_full_names(snapshot, fine)
