"""Sets up hosts over ssh: `dray init HOST` and `dray node add`."""
