"""Decides from the inventories of the nodes where new services find existing data."""
