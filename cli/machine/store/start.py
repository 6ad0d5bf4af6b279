"""Starts etcd: `python -m dray.cli.machine.store.start SETTINGS`."""

import sys
from pathlib import Path

from dray.host.store.start import main

if __name__ == "__main__":
    main(Path(sys.argv[1]))
