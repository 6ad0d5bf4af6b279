#!/bin/sh
# The command `compose` of a scenario. PROGRAM is the quoted command line of Compose or dray.
# With ALL_NOTES, `up` gets that flag, so that dray announces every difference.
# With IS_SCRIPT, dray's own commands make the changes, but wait as Compose does: `up -d` until the
# containers run, and `up` while they do. `dray compose` prints what the script parses.
verb='' is_detached=''
for word; do
  shift
  if [ -z "$verb" ]; then
    case $word in
      build | cp | create | down | exec | kill | pause | pull | push | restart | rm | run | scale | \
        start | stop | unpause | up | wait | watch) verb=$word ;;
    esac
    set -- "$@" "$word"
    [ "$verb" != up ] || set -- "$@" ${ALL_NOTES:+"$ALL_NOTES"}
    continue
  fi
  case ${IS_SCRIPT:+$verb}:$word in
    up:-d | up:--detach) is_detached=yes ;;
    up:--wait | up:--no-start) is_detached=yes; set -- "$@" "$word" ;;
    down:--timeout | stop:--timeout | restart:--timeout) set -- "$@" -t ;;
    *) set -- "$@" "$word" ;;
  esac
done
case ${IS_SCRIPT:+script}:$verb:$is_detached in
  script::) set -- compose "$@" ;;
  script:up:) set -- "$@" --attach-dependencies ;;
esac
eval "exec $PROGRAM \"\$@\""
