"""Only a change that takes something away from a user ends that user's streams."""

import pytest

from dray.scheduler.access.core.permissions import has_lost_rights
from dray.views import Role, User


def parse_user(text):
    """Return the user for a role and its project patterns."""
    role, *projects = text.split()
    return User("eve", Role[role.upper()], tuple(projects))


@pytest.mark.parametrize(
    ("less", "more"),
    [
        ("viewer", "deployer shop"),
        ("operator", "admin"),
        ("deployer *", "admin"),
        ("tenant shop", "deployer shop"),
        ("tenant shop", "tenant bank shop"),
        ("tenant shop-*", "tenant shop*"),
    ],
)
def test_only_a_demotion_counts_as_lost_rights(less, more):
    """A promotion, or a change of something else, leaves streams open."""
    assert has_lost_rights(parse_user(more), parse_user(less))
    assert not has_lost_rights(parse_user(less), parse_user(more))
    assert not has_lost_rights(parse_user(less), parse_user(less))


@pytest.mark.parametrize("role", [role for role in Role if role is not Role.TENANT])
def test_becoming_a_tenant_always_loses_rights(role):
    """The policy then applies, so a shell in a privileged container must end."""
    assert has_lost_rights(User("eve", role, ("*",)), User("eve", Role.TENANT, ("*",)))


def test_a_tenant_who_becomes_a_deployer_needs_no_allowances():
    """No policy applies any more."""
    tenant = User("eve", Role.TENANT, ("shop",), allowed=("privileged",))
    assert not has_lost_rights(tenant, parse_user("deployer shop"))
