"""The mutation run: `./dev.sh mutate` finds safety conditions whose removal no test notices.

The usual tools do not fit. mutmut has no mutant that forces an `if` or drops an operand, skips
properties, and copies the symbolic links in `dray/` as directories. Cosmic Ray starts the whole
test command again for each mutant, whichever tests reach it.
"""
