"""Tests that what earlier commits stored still opens, and that the previous main still works."""
