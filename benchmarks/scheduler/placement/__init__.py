"""Benchmarks of placement beside other schedulers' formulas, on traces and mixes."""
