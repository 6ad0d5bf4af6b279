"""Runs a hook of the OS packages: `python -m dray.cli.machine.packaged ACTION`."""

import sys

from dray.host.packaged import main

if __name__ == "__main__":
    main(sys.argv[1:])
