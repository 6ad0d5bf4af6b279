"""Implements Go templates, for Swarm placeholders such as `{{.Task.Slot}}`. Pure.

`syntax` parses them, `functions` defines values and built-in functions, `execute` renders them, and
`swarm` defines the placeholders and where they may appear.

No library is used, because the available ones are no smaller a risk: `gotpl` had one release, with
the status "planning", 27,000 lines and four dependencies; the others load a library built from Go.
"""
