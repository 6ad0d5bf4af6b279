"""How long a test waits for something that should happen at once."""

# Only detects hangs, and expires before the test's own timeout so that it can report its state.
HANG_TIMEOUT_S = 200.0
