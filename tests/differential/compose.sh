#!/bin/sh
# The command `compose` of a scenario. PROGRAM is the quoted command line of Compose or dray.
eval "exec $PROGRAM \"\$@\""
