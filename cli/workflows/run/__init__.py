"""The parts of `dray run`."""
