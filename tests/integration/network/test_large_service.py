"""The kernel balances a service evenly while it grows and shrinks, and keeps open connections."""

from tests.integration.network.large_service import (
    FRONTENDS,
    check_scaling,
    count_connections,
    run_in_own_network,
    serve,
    start_balancer,
)
from tests.support.clusters.dns import HOME, World


def test_scaling_keeps_load_even_and_connections_open():
    """No change makes the firewall fall back to replacing the table."""
    check_scaling()


def test_a_restarted_daemon_inherits_all_1200_endpoints_from_the_kernel_table():
    """It reads the lists from the kernel, with all of their endpoints."""

    def story(stack, listener):
        balancer, firewall = start_balancer(stack)
        addresses = serve(World(HOME, *"bcde"), balancer, range(1, 1_201))
        successor, _ = start_balancer(stack)
        successor.inherit_previous_table(firewall.list_table())
        successor.write_changes()
        assert firewall.list_table().count("numgen random mod 1200 ") == len(FRONTENDS)
        for frontend in FRONTENDS:
            reached = count_connections(listener, frontend, 200).keys()
            assert reached <= addresses
            assert len(reached) > 150

    run_in_own_network(story)
