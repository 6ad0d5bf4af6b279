#!/bin/sh
# The command `compose` of a scenario. PROGRAM is the quoted command line of Compose or dray.
# With ALL_NOTES, `up` gets that flag, so that dray announces every difference.
for word; do
  shift
  set -- "$@" "$word"
  case $word in
    up) set -- "$@" ${ALL_NOTES:+"$ALL_NOTES"}; ALL_NOTES= ;;
    exec | run) ALL_NOTES= ;;
  esac
done
eval "exec $PROGRAM \"\$@\""
