#!/bin/sh
set -e
chown -R radicale:radicale /data
exec run-as radicale "$@"
