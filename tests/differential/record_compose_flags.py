"""Records the commands and flags of Compose.

Run `python -m tests.differential.record_compose_flags PROGRAM`.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

RECORDING = Path(__file__).parent / "recorded/surface.json"
HELP_TIMEOUT_S = 60


def read_surface(program: Path) -> dict:
    """Return the flags of each command, such as "-d, --detach"; "" has the global ones."""
    commands = re.findall(r"^  ([a-z][\w-]*)  ", _read_help(program), re.MULTILINE)
    return {
        command: re.findall(
            r"^ {2,6}((?:-\w, )?--[\w-]+)", _read_help(program, *command.split()), re.MULTILINE
        )
        for command in sorted(["", *commands])
    }


def _read_help(*command):
    return subprocess.check_output([*command, "--help"], text=True, timeout=HELP_TIMEOUT_S)


if __name__ == "__main__":
    surface = read_surface(Path(sys.argv[1]))
    lines = (f'"{command}": {json.dumps(flags)}' for command, flags in surface.items())
    RECORDING.write_text("{\n" + ",\n".join(lines) + "\n}\n")
