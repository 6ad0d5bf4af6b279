"""The history tells revisions of one tag apart, by 12 digits of their digest."""

from __future__ import annotations

from dataclasses import replace

from dray.cli.views.lists import HistoryView
from dray.model import ImagePin
from tests.support.builders import a_record, a_service


def test_history_shows_the_pinned_digest() -> None:
    """In JSON, `image` stays what the file says."""
    digest = "sha256:" + "1" * 64
    view = HistoryView([a_record(replace(a_service(), image_pin=ImagePin(digest)))], 0.0)
    assert "web:1@sha256:111111111111" in view.table().rows[0]
    (revision,) = view.to_json()
    assert (revision["image"], revision["image_digest"]) == ("web:1", digest)
