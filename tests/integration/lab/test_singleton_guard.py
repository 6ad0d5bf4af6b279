"""The singleton guard stops containers in time, without a daemon."""

from tests.integration.lab.lease_expiry import check_lease_expiry


def test_a_container_stops_when_its_lease_expires(host, tmp_path):
    """A container with a valid lease keeps running."""
    check_lease_expiry(host, tmp_path)
