"""Mutation testing of the pure cores."""
