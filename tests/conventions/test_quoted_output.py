"""An alert leaves out a container's output only if `add_quote` has attached it to its message."""

from __future__ import annotations

from pathlib import Path

NODE = Path(__file__).parents[2] / "node"
# Add a module once its messages are tested with `omit_quote`.
QUOTING_MODULES = {
    "agent/tasks/lifecycle.py",
    "agent/tasks/task_steps.py",
    "features/volumes/backups/health_check.py",
    "runtime/core/exits.py",
}


def test_only_known_modules_quote_output():
    """See tests/unit/node/agent/test_quotes_in_alerts.py."""
    calls = ("format_output_tail(", "format_log_tail(")
    found = {path for path in NODE.rglob("*.py") if any(c in path.read_text() for c in calls)}
    assert {str(path.relative_to(NODE)) for path in found} == QUOTING_MODULES
