"""Finds the bad states that last, and keeps the list of them."""
