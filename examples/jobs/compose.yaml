name: jobs

services:
  web:
    image: traefik/whoami:v1.11
    restart: unless-stopped
    depends_on:
      migrate: {condition: service_completed_successfully}

  # Runs once before web starts, and again when its image or command changes.
  migrate:
    image: busybox:1.37
    command: [echo, "migrated to schema ${SCHEMA:-1}"]

  report:
    image: busybox:1.37
    command: [sh, -c, 'echo "report for $$DRAY_TICK"']
    x-dray:
      schedule: {cron: "*/5 * * * *", timezone: Europe/Berlin}

  smoke-test:
    image: busybox:1.37
    command: [wget, -qO-, "http://web/"]
    x-dray:
      schedule: never
