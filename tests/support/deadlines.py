"""How long a test waits for something that should happen at once."""

import os

# Only detects hangs, and expires before the test's own timeout so that it can report its state.
# Beside labs, the runner gives the layers without root a fifth of the CPU share, and 240 s.
HANG_TIMEOUT_S = 200.0 if os.nice(0) > 0 else 50.0
