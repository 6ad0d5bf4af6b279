"""Runs a Docker credential helper through the `docker` SDK, with a timeout."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from docker.credentials.constants import PROGRAM_PREFIX
from docker.credentials.errors import CredentialsNotFound
from docker.credentials.store import Store

from dray.errors import FailedPrecondition
from dray.utils.programs import run_program

HELPER_TIMEOUT_S: Final = 30.0
MAX_ERROR_LENGTH: Final = 300  # characters of a helper's error output

_NOT_FOUND_MESSAGE: Final = "credentials not found"  # what every helper prints if it has no entry


class CredentialHelper(Store):
    """The SDK's credential store, which by itself would wait forever for a locked keychain."""

    def __init__(self, name: str, warn: Callable[[str], None]) -> None:
        """Use `docker-credential-NAME`; `warn` is called if it reports an error."""
        # Store's constructor only adds a Python warning if the program is missing.
        self.program = PROGRAM_PREFIX + name
        self._warn = warn

    def find_login(self, server: str) -> tuple[str, str]:
        """Return the user name and secret for a registry; both are empty if there is no login.

        Raises:
            FailedPrecondition: The helper is missing, timed out, or printed something else.
        """
        try:
            login = self.get(server)
            return str(login["Username"]), str(login["Secret"])
        except CredentialsNotFound:
            return "", ""
        except (ValueError, KeyError, TypeError) as error:
            raise FailedPrecondition(
                f"{self.program} did not return credentials in Docker's format"
            ) from error

    def _execute(self, subcmd: str, data_input: bytes) -> bytes:
        try:
            result = run_program(
                (self.program, subcmd), timeout_s=HELPER_TIMEOUT_S, stdin=data_input
            )
        except OSError as error:
            raise FailedPrecondition(f"cannot run {self.program}: {error}") from error
        if not result.status:
            return result.output
        # A failing helper stops nothing: public images need no login.
        output = " ".join((result.text or result.errors).split())
        if output and _NOT_FOUND_MESSAGE not in output:
            problem = f"{self.program} returned no login for {data_input.decode()}"
            self._warn(f"warning: {problem}: {output[:MAX_ERROR_LENGTH]}")
        raise CredentialsNotFound(output)
