"""Counts the bad releases that replace a good one, and the good ones that are rolled back."""
