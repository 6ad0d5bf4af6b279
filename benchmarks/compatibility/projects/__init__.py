"""Whole Compose projects, deployed by Compose and by dray, and compared from the inside."""
