#!/bin/sh
# The command `compose` of a scenario. PROGRAM is the quoted command line of Compose or dray.
# With ALL_NOTES, `up` gets that flag, so that dray announces every difference.
for word; do
  shift
  set -- "$@" "$word"
  if [ "$word" = up ] && [ -n "$ALL_NOTES" ]; then
    set -- "$@" "$ALL_NOTES"
    ALL_NOTES=
  fi
done
eval "exec $PROGRAM \"\$@\""
