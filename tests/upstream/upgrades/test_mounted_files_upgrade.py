"""A real cluster of each earlier commit keeps its containers through an upgrade."""

from __future__ import annotations

import pytest

from tests.compatibility.mixed_cluster import list_running
from tests.compatibility.upgraded_site import COMMITS, deploy_site


@pytest.mark.parametrize("commit", COMMITS)
def test_an_unchanged_up_after_the_upgrade_replaces_no_container(commit, lab_factory, tmp_path):
    """An edit is deployed afterwards, and a revert brings back the file from before the upgrade."""
    with deploy_site(commit, lab_factory, tmp_path) as site:
        before = list_running(site.cluster.lab)
        assert len(before) == 2
        site.upgrade()
        site.check_up_replaces_nothing(before)
        (site.checkout / "settings.ini").write_text("edited")
        assert site.try_up()[0] == 0
        assert site.cluster.dray("exec", "site/app", "cat", "/settings") == "edited"
        site.cluster.dray("revert", "site/app")
        assert site.cluster.dray("exec", "site/app", "cat", "/settings") == "good"
