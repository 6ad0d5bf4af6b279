"""Defines the state, columns, pages and changes of both dashboards, without I/O."""
