"""Certificate renewal times are fractions of the validity period."""

from dray.access.certificate_info import Validity
from dray.node.certificate.core.renewal_timing import (
    compute_renewal_unix_s,
    format_rough_duration,
    is_expiring_soon,
    poll_interval_s,
    renew_after_rotation_unix_s,
    retry_bounds_s,
)

DAY_S = 86_400.0
QUARTER = Validity(-DAY_S, 0.0, 90 * DAY_S)
MINUTE = Validity(-DAY_S, 0.0, 60.0)


def test_renewal_is_due_with_a_third_of_the_validity_left():
    """Nodes that joined together are spread over the next three days."""
    assert compute_renewal_unix_s(QUARTER, 0.0) == 60 * DAY_S
    assert compute_renewal_unix_s(QUARTER, 1.0) == 63 * DAY_S
    assert compute_renewal_unix_s(MINUTE, 0.0) == 40.0


def test_a_new_ca_triggers_renewal_within_minutes():
    """Many nodes are spread over 4 minutes, or over a sixtieth of a shorter life."""
    assert renew_after_rotation_unix_s(QUARTER, 100.0, 0.0) == 100.0
    assert renew_after_rotation_unix_s(QUARTER, 100.0, 1.0) == 340.0
    assert renew_after_rotation_unix_s(MINUTE, 100.0, 1.0) == 101.0


def test_the_retry_interval_scales_with_the_validity():
    """A short life has many tries left, a long one asks once an hour."""
    assert retry_bounds_s(QUARTER) == (10.0, 3600.0)
    assert retry_bounds_s(MINUTE)[1] == poll_interval_s(MINUTE) == 1.0
    assert poll_interval_s(QUARTER) == 10.0


def test_expiring_soon_means_a_week_or_a_twelfth_of_the_validity():
    """A week, or a twelfth of a life that is shorter than twelve weeks."""
    assert not is_expiring_soon(QUARTER, 82.9 * DAY_S)
    assert is_expiring_soon(QUARTER, 83.1 * DAY_S)
    assert not is_expiring_soon(MINUTE, 54.0)
    assert is_expiring_soon(MINUTE, 56.0)


def test_rough_durations_use_one_unit():
    """One unit, of which there are at least two."""
    assert [format_rough_duration(each) for each in (6.4 * DAY_S, 30 * 3600.0, 150.0, 5.0)] == [
        "6 days",
        "30 hours",
        "2 minutes",
        "5 seconds",
    ]
