#!/bin/sh
set -e
chown -R rabbitmq /var/lib/rabbitmq
exec run-as rabbitmq "$@"
