"""The arguments of `dray node taint` mean what they mean to `kubectl taint`."""

from __future__ import annotations

import pytest

from dray.cli.views.taints import format_taint
from dray.cli.workflows.nodes.taints import edit_taints
from dray.errors import UsageError

CURRENT = edit_taints((), ["gpu=a100:NoSchedule", "gpu:NoExecute"])


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ("a.io/b:no_execute", "gpu=a100:NoSchedule gpu:NoExecute a.io/b:NoExecute"),
        ("gpu=h100:NoSchedule", "gpu:NoExecute gpu=h100:NoSchedule"),
        ("gpu-", ""),
        ("gpu:NoExecute-", "gpu=a100:NoSchedule"),
        ("gpu=a100:NoSchedule-", "gpu:NoExecute"),
    ],
)
def test_taint_edits_replace_or_remove_matching_taints(edit: str, expected: str) -> None:
    """A taint replaces the one with the same key and effect; a removal takes those that match."""
    assert " ".join(map(format_taint, edit_taints(CURRENT, [edit]))) == expected


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        ("gpu", "is not a taint"),
        ("gpu=a100", "is not a taint"),
        (":NoSchedule", "is not a taint"),
        ("-", "is not a taint"),
        ("gpu:", "is not an effect"),
        ("gpu:Never", "is not an effect"),
        ("gpu:PreferNoSchedule", "is not supported"),
        ("disk-", "has no taint disk"),
        ("gpu=h100:NoSchedule-", "has no taint gpu=h100"),
    ],
)
def test_a_malformed_taint_edit_or_unknown_effect_is_a_usage_error(edit: str, message: str) -> None:
    """No effect is assumed, and a misspelled removal does not pass for a success."""
    with pytest.raises(UsageError, match=message):
        edit_taints(CURRENT, [edit])
