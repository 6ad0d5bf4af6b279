#!/bin/bash
set -e
[[ $1 != -* ]] || set -- redis-server "$@"
[ "$1" = redis-server ] || exec "$@"
chown -R redis /data
exec run-as redis "$@" --protected-mode no
