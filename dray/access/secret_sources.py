"""Gets secrets for the Compose loader by running `sops`, or the command that a secret names.

    load(request, files, SecretSources.for_deployment(os.environ))     # on the user's computer
    load(request, files, SecretSources.for_age_key("AGE-SECRET-KEY-1…"))  # on a server

Plaintext passes through pipes only. All calls block.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self
lazy import shutil

from dray.errors import DrayError, FailedPrecondition, NotFound
lazy from dray.compose.parse.sops import (
    SopsFormat,
    detect_format,
    normalize_file,
    restrict_key_types,
)
lazy from dray.utils.programs import OutputTooLarge, ProgramResult, run_program

USER_TIMEOUT_S: Final = 120.0  # leaves time to type a passphrase or touch a hardware key
SERVER_TIMEOUT_S: Final = 10.0
PLAINTEXT_BYTES_MAX: Final = 2_097_152  # the loader applies its own, lower limits
DECRYPTED_FILES_MAX: Final = 500  # each starts a process
_ERROR_CHARACTERS_MAX: Final = 400
# Not Vault and Azure: the file holds their address, to which sops sends the user's token.
_INSPECTION_KEY_TYPES: Final = ("age", "pgp", "kms", "gcp_kms")
_SOPS_NO_KEY_STATUS: Final = 128
_SOPS_DAMAGED_STATUSES: Final = (24, 25, 51, 52)  # a value or the MAC is wrong or missing
_DAMAGED_HINT: Final = "restore it, and change it only with `sops edit`"


@dataclass(frozen=True, slots=True)
class SecretSources:
    """The programs and keys that one load may use (`dray.compose.SecretResolver`).

    Attributes:
        environment: The whole environment of the programs.
        search_path: Where `sops` is looked for; None: this process's PATH.
        key_types: The types of SOPS keys that are tried; None: all.
        key_hint: What to do if no key fits.
        allows_commands: Whether the commands of secrets are run.
    """

    environment: Mapping[str, str] = field(repr=False)
    search_path: str | None
    key_types: tuple[str, ...] | None
    key_hint: str
    allows_commands: bool = False
    timeout_s: float = USER_TIMEOUT_S
    # Many services may name one file, and each attempt may ask for a passphrase.
    _results: dict[tuple[bytes, str, str], bytes | DrayError] = field(
        default_factory=dict, init=False, repr=False
    )

    @classmethod
    def for_deployment(cls, environment: Mapping[str, str]) -> Self:
        """Use all of the user's keys, and run commands."""
        hint = "set SOPS_AGE_KEY_FILE, or log in to the key service; `sops -d FILE` has the details"
        path = environment.get("PATH", os.defpath)
        return cls(environment, path, None, hint, allows_commands=True)

    @classmethod
    def for_inspection(cls, environment: Mapping[str, str]) -> Self:
        """Use the user's keys, but run no command and contact no address that a file names."""
        hint = (
            "set SOPS_AGE_KEY_FILE, or log in to the key service; only `dray up` and "
            "`dray config --trust` use Vault, Azure and key groups"
        )
        return cls(environment, environment.get("PATH", os.defpath), _INSPECTION_KEY_TYPES, hint)

    @classmethod
    def for_age_key(cls, age_key: str, search_path: str | None = None) -> Self:
        """Use only these age identities: none of the host's variables, keys or key services.

        Args:
            age_key: The content of an age key file; empty: nothing can be decrypted.
            search_path: Where `sops` is looked for; None: this process's PATH.
        """
        # Without HOME, sops would look up the home directory. PATH would give it age plugins.
        environment = {"SOPS_AGE_KEY": age_key, "HOME": os.devnull, "PATH": os.devnull}
        hint = "only the given age key is used: add its recipient with `sops updatekeys`"
        return cls(environment, search_path, ("age",), hint, timeout_s=SERVER_TIMEOUT_S)

    def decrypt(self, content: bytes, path: str, *, as_json: bool = False) -> bytes:
        """Return the plaintext of a SOPS file, in its own format or as JSON.

        Args:
            content: The encrypted file.
            path: The file's name; it is not opened.

        Raises:
            FailedPrecondition: sops or the key is missing, or the file is damaged.
        """
        file_format = detect_format(content, path)
        try:
            restricted = None if file_format is None else self._prepare_input(content, file_format)
        except ValueError as error:
            raise FailedPrecondition(f"cannot decrypt {path}: {error}") from None
        if file_format is None or restricted is None:
            raise FailedPrecondition(
                f"cannot decrypt {path}: its SOPS metadata is missing or malformed",
                hint=_DAMAGED_HINT,
            )
        call = (restricted, file_format.value, "json" if as_json else file_format.value)
        if call not in self._results:
            if len(self._results) >= DECRYPTED_FILES_MAX:
                raise FailedPrecondition(
                    f"the project has more than {DECRYPTED_FILES_MAX} encrypted files"
                )
            try:
                self._results[call] = self._run_sops(*call)
            except DrayError as error:
                self._results[call] = error
        result = self._results[call]
        if isinstance(result, DrayError):
            raise FailedPrecondition(f"cannot decrypt {path}: {result.message}", hint=result.hint)
        return result

    def _prepare_input(self, content: bytes, file_format: SopsFormat) -> bytes | None:
        content = normalize_file(content, file_format)
        if self.key_types is None:
            return content
        return restrict_key_types(content, file_format, self.key_types)

    def _run_sops(self, content: bytes, input_type: str, output_type: str) -> bytes:
        program = shutil.which("sops", path=self.search_path)
        if program is None:
            raise FailedPrecondition(
                "the program sops is not installed", hint="install it from https://getsops.io"
            )
        # No .sops.yaml: its indentation would make a secret depend on the working directory.
        options = ("--config", os.devnull, "--input-type", input_type, "--output-type", output_type)
        argv = (program, "--decrypt", *options, "/dev/stdin")
        result = self._run(argv, PLAINTEXT_BYTES_MAX, stdin=content)
        if not result.status:
            return result.output
        if result.status == _SOPS_NO_KEY_STATUS or re.search("(?i)no keys found", result.errors):
            raise FailedPrecondition("none of its keys is available", hint=self.key_hint)
        if result.status in _SOPS_DAMAGED_STATUSES:
            raise FailedPrecondition("it was changed after encryption", hint=_DAMAGED_HINT)
        # sops quotes lines and values in its errors, which would end up in logs.
        raise FailedPrecondition(
            f"sops exited with status {result.status}", hint="`sops -d FILE` has the details"
        )

    def run_command(self, argv: Sequence[str], directory: str, bytes_max: int) -> bytes:
        """Return what the command of a secret prints.

        Raises:
            DrayError: The command failed, or exceeded a limit.
        """
        assert self.allows_commands
        result = self._run(argv, bytes_max, directory)
        if result.status:
            raise FailedPrecondition(f"{argv[0]} {_describe_failure(result)}")
        return result.output

    def _run(
        self, argv: Sequence[str], bytes_max: int, directory: str | None = None, stdin: bytes = b""
    ) -> ProgramResult:
        """Run a program, which keeps the terminal to ask for a passphrase there."""
        try:
            return run_program(
                argv,
                timeout_s=self.timeout_s,
                stdin=stdin,
                output_bytes_max=bytes_max,
                env=self.environment,
                cwd=directory,
            )
        except TimeoutError:
            raise FailedPrecondition(f"{argv[0]} timed out after {self.timeout_s:g} s") from None
        except OutputTooLarge:
            raise FailedPrecondition(f"{argv[0]} printed more than {bytes_max:,} bytes") from None
        except (OSError, ValueError) as error:
            if not isinstance(error, FileNotFoundError) or error.filename != argv[0]:
                raise FailedPrecondition(f"cannot run {argv[0]}: {error}") from None
            if "/" in argv[0] and Path(directory or ".", argv[0]).is_file():
                raise FailedPrecondition(
                    f"cannot run {argv[0]}: its interpreter was not found",
                    hint="check its `#!` line, and save it with LF instead of CRLF line endings",
                ) from None
            raise NotFound(f"the program {argv[0]} is not installed") from None


def _describe_failure(result: ProgramResult) -> str:
    errors = " ".join(result.errors.split())[-_ERROR_CHARACTERS_MAX:]
    return f"exited with status {result.status}" + (f": {errors}" if errors else "")
