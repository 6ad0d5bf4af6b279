#!/bin/sh
# The command `compose` of a scenario. PROGRAM is the quoted command line of Compose or dray.
# With ALL_NOTES, `up` gets that flag, so that dray announces every difference.
# With IS_SCRIPT, dray's own commands make the changes, but wait and exit as Compose does.
# `dray compose` then gets only what prints for the script to parse, and flags that the others lack.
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
    up:-d | up:--detach | up:--detach=true) is_detached=yes; set -- "$@" --wait --wait-timeout 60 ;;
    up:--wait) is_detached=yes; set -- "$@" --wait --wait-timeout 60 ;;
    up:--no-start) is_detached=yes; set -- "$@" "$word" ;;
    down:--timeout | stop:--timeout | restart:--timeout) set -- "$@" -t ;;
    exec:-T=true | run:--labels | run:-d) verb=other; set -- "$@" "$word" ;;
    *) set -- "$@" "$word" ;;
  esac
done
case ${IS_SCRIPT:+script}:$verb:$is_detached in
  script:: | script:other: | script:up:) set -- compose "$@" ;;
  script:cp: | script:exec: | script:run: | script:wait: | script:watch:) ;;
  script:*)
    eval "$PROGRAM \"\$@\"" >&2 # as Compose prints its progress
    case $? in
      0) exit 0 ;;
      2) set -- compose "$@" ;; # a usage error, which has changed nothing
      *) exit 1 ;;
    esac
    ;;
esac
eval "exec $PROGRAM \"\$@\""
