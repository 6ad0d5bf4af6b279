"""One module per verb, with `add_arguments` and `run`. Its docstring is the verb's help text.

Its `EXAMPLES` are shell command lines, each with its purpose, for `--help`, the reference and the
man page. A test parses every example with the real parser.
"""
