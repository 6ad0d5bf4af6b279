"""Sets ACME DNS-01 challenge records for wildcard names by running the `acme_dns` command.

The calling convention is that of lego's `exec` provider (https://go-acme.github.io/lego/dns/exec):
`COMMAND present|cleanup NAME VALUE`.
"""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from dray.daemon.log import Logger
from dray.errors import FailedPrecondition
from dray.utils.processes import run_and_get_error

COMMAND_TIMEOUT_S: Final = 300.0  # per call, which includes waiting for DNS propagation


class DnsRecords:
    """Creates and removes TXT records through the operator's command."""

    def __init__(self, command: str, log: Logger) -> None:
        """Split `command` as a shell would; empty: no command is configured."""
        self._argv = shlex.split(command)
        self._log = log

    @asynccontextmanager
    async def temporary_txt_record(self, name: str, value: str) -> AsyncIterator[None]:
        """Create a TXT record, and remove it when the block exits.

        Args:
            name: "_acme-challenge.shop.example.com".
            value: Its text.

        Raises:
            FailedPrecondition: There is no command, or it has failed.
        """
        if not self._argv:
            raise FailedPrecondition(
                "a wildcard name needs a DNS-01 challenge: set the record's command as "
                "`acme_dns` in /etc/dray/scheduler.toml on all managers, or supply a certificate"
            )
        try:
            failure = await run_and_get_error(
                [*self._argv, "present", f"{name}.", value], COMMAND_TIMEOUT_S
            )
            if failure:
                raise FailedPrecondition(f"acme_dns failed: {failure}")
            yield
        finally:
            failure = await run_and_get_error(
                [*self._argv, "cleanup", f"{name}.", value], COMMAND_TIMEOUT_S
            )
            if failure:
                self._log.warning("a DNS record was not removed", name=name, error=failure)
