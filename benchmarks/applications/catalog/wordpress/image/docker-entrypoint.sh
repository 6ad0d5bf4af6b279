#!/bin/sh
set -e
[ -e index.php ] || cp -a /usr/src/wordpress/. .
rm -f /run/apache2.pid
exec "$@"
