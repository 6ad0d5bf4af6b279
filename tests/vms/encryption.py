"""Does encryption hold with the kernel's WireGuard, behind ufw, and when all machines restart?"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from tests.vms.shared_steps import Story, expect

__all__ = ["Encryption"]

# The first rule counts the tunnel's plain packets as they arrive, the second WireGuard's.
COUNT_PACKETS: Final = """nft 'table ip wire; delete table ip wire; table ip wire { chain arrived {
type filter hook prerouting priority -500;
iifname != "dray-wg*" udp dport 4790 counter; udp dport 7409-7410 counter; }; }'"""
READ_COUNTS: Final = "nft list table ip wire | sed -n 's/.*packets \\([0-9]*\\).*/\\1/p'"


class Encryption(Story):
    """The quick start, then docs/guides/networks.md."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        return {
            **self._list_quick_start_steps(),
            "encrypted": self._check_encrypted,
            "ways": self._try_ways_with_capture,
            "rotate": self._rotate,
            "reboot": self._reboot_all,
            "ways-again": self._try_ways_with_capture,
        }

    def _check_encrypted(self) -> None:
        self._out.say("traffic between the machines is encrypted")
        self._on_each("sysctl -w net.ipv4.conf.all.rp_filter=1")  # as on RHEL
        self._outside("dray cluster network status")
        if self._machines.is_contained:  # this kernel may lack the module
            return
        kinds = self._on_each("ip -br link show type wireguard")
        expect(
            all("dray-wg" in kind for kind in kinds), "a machine does not use the kernel's module"
        )

    def _rotate(self) -> None:
        self._out.say("all machines replace their keys")
        self._outside("dray cluster network rotate-key --timeout 30m")
        self._on_each("wg show && dray node doctor")

    def _try_ways_with_capture(self) -> None:
        self._on_each(COUNT_PACKETS)
        self._try_all_ways()
        for counts in self._on_each(READ_COUNTS):
            plain, encrypted = map(int, counts.split())
            expect(encrypted > 0 and plain == 0, "plain packets were on the wire")
