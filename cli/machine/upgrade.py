"""Runs a host's upgrade job, or a self-test: `python -m dray.cli.machine.upgrade VERB`."""

import sys

from dray.host.upgrade.job import main

if __name__ == "__main__":
    main(sys.argv[1:])
