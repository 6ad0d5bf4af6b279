"""The dashboard that `dray web` serves."""
