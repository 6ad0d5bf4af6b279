#!/bin/sh
# The jobs of a Compose server: jobs.sh JOB. cron runs each one every minute, one at a time.
cd /srv/legacy || exit

# Fails if a file changes while it is copied.
archive() {
  tar -C /var/lib/docker/volumes -cf backup.tar "$@" && sleep 1 &&
    tar -C /var/lib/docker/volumes -df backup.tar
}

case $1 in
redeploy) docker compose down; docker compose up -d ;;
update) docker compose pull && docker compose up -d ;;
backup) docker compose stop && archive legacy_data legacy_journal && docker compose start ;;
snapshot) docker stop writer && archive legacy_journal && docker start writer ;;
esac >>jobs.log 2>&1
echo "$1 $?" >>results
