"""Holds the pure logic of host setup: preflight rules, /proc parsing and unit file contents."""
