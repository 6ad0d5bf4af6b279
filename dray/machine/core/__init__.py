"""Pure logic for host inspection: firewall rules, package names and address conflicts."""
