"""Real machines by emulation: Debian with its own kernel, systemd, cgroup v2 and a firewall.

What the lab's hosts cannot show, because they share one kernel and have no systemd: units, reboots,
real limits, the firewalls of distributions, and the README's quick start as it is typed.
"""
