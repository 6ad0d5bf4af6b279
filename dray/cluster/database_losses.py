"""Describes the databases that a write would delete with their containers."""

from __future__ import annotations

from dray.views import DatabaseLoss


def describe_database_loss(loss: DatabaseLoss) -> str:
    """Return the warning of a dry run."""
    if not loss.path:
        return describe_unknown_loss(f"{loss.service} was not read: {loss.problem}")
    return (
        f"this deletes the database in the container of {loss.service}, at {loss.path}; "
        "`dray status` shows how to keep it"
    )


def describe_unknown_loss(cause: str) -> str:
    """Return the warning for a write whose effect on databases could not be found out."""
    return f"it is unknown whether this deletes a database in a container: {cause}"
