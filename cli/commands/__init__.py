"""One module per verb, with `add_arguments` and `run`. Its docstring is the verb's help text."""
