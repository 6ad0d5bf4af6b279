"""A partial apply sets the labels of configs and secrets without their contents."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import InvalidRequest, NotFound
from dray.model import ConfigSpec, ProjectSpec, SecretSpec
from tests.contract.client.rig import cluster


async def test_relabeling_a_config_or_secret_changes_its_labels_but_not_its_content() -> None:
    """Other data, an unknown key and a complete apply are refused."""
    config = ConfigSpec("site", "shop_site", content=b"text", template_driver="golang")
    secret = SecretSpec("pw", "shop_pw", content=b"hush")
    labels, empty = (("team", "web"),), ProjectSpec("shop")
    async with cluster() as made, made.client() as client:
        await client.apply_project(replace(empty, configs=(config,), secrets=(secret,)))
        contents = made.first.mirror.snapshot.projects["shop"].contents
        await client.apply_project(
            empty,
            is_partial=True,
            relabeled_configs=[ConfigSpec("site", "", labels=labels)],
            relabeled_secrets=[SecretSpec("pw", "", labels=labels)],
        )
        for wrong, is_partial, error in (
            (replace(secret, content=b"other"), True, InvalidRequest),
            (replace(secret, key="other"), True, NotFound),
            (secret, False, InvalidRequest),
        ):
            with pytest.raises(error):
                await client.apply_project(empty, is_partial=is_partial, relabeled_secrets=[wrong])
        stored = made.first.mirror.snapshot.projects["shop"]
    assert stored.contents == contents
    assert stored.spec.configs == (replace(config, content=b"", labels=labels),)
    assert stored.spec.secrets == (replace(secret, content=b"", labels=labels),)
