#!/bin/sh
# This also changes a mounted configuration directory, and fails harmlessly if that is read-only.
chown -R mosquitto:mosquitto /mosquitto
exec "$@"
