"""`dray down --volumes` counts the volumes that are gone, and names those that stay."""

from __future__ import annotations

import pytest

from dray.cli.workflows.storage.cleanup import summarize_volume_removal
from dray.cli.workflows.storage.inventory import StorageInventory
from dray.views import StorageAnswer, StoredVolume


def _storage(**projects: str) -> StorageAnswer:
    volumes = (StoredVolume(name, "local", project) for name, project in projects.items())
    return StorageAnswer((), tuple(volumes))


def test_the_summary_counts_removed_volumes_and_notes_the_kept_ones() -> None:
    """Not one that is shared, one that a user made, or one that never existed."""
    kept = {"shared": "shop", "manual": "", "other": "bank"}
    before = StorageInventory({"n1": _storage(data="shop", **kept), "n2": _storage(data="shop")})
    after = StorageInventory({"n1": _storage(**kept), "n2": _storage()})
    count, notes = summarize_volume_removal("shop", ("data", "manual", "unused"), before, after)
    assert count == 1
    assert [note.partition(":")[0] for note in notes] == [
        "volume shared is kept on n1",
        "volume manual is kept on n1",
    ]


def test_a_kept_stale_copy_gets_a_removal_hint() -> None:
    """A copy of adopted data stays, although dray has made it."""
    volume = StoredVolume("shop_data", "local", "shop", "data", is_stale=True)
    inventory = StorageInventory({"n2": StorageAnswer((), (volume,))})
    _, (note,) = summarize_volume_removal("shop", ("shop_data",), inventory, inventory)
    assert note.endswith("it is a stale copy; `dray volume rm shop/data --node n2` removes it")


def test_a_skipped_nodes_volumes_are_not_counted_and_get_a_note() -> None:
    """Its volumes are not counted."""
    before, after = (
        StorageInventory({"n1": _storage(data="shop")}),
        StorageInventory({}, ("n1 is skipped",)),
    )
    notes = ["not all volumes were checked: n1 is skipped"]
    assert summarize_volume_removal("shop", ("data",), before, after) == (0, notes)


@pytest.mark.parametrize("suffix", ["before-fork", "before-revert-2", "diverged-3", "v2"])
def test_a_kept_volume_of_replaced_data_gets_a_removal_hint(suffix: str) -> None:
    """A key that merely has a dot is an ordinary volume's."""
    volume = StoredVolume(f"shop_data.{suffix}", "local", "shop", f"data.{suffix}")
    inventory = StorageInventory({"n1": StorageAnswer((), (volume,))})
    _, (note,) = summarize_volume_removal("shop", (), inventory, inventory)
    reason = f"it holds replaced data; `dray volume rm shop/data.{suffix}` removes it"
    assert note.endswith(reason) == (suffix != "v2")
