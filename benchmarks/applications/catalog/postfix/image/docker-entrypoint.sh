#!/bin/sh
chown vmail:vmail /var/vmail
rm -f /run/dovecot/master.pid
exec "$@"
