x-serving: &serving {init: true, restart: unless-stopped}
services:
  db:
    <<: *serving
    image: ${REGISTRY}/busybox:${DB_VERSION}
    environment: {VERSION: "${DB_VERSION}"}
    volumes: ["data:/data"]
    command:
      - sh
      - -c
      - |
        [ -e /data/format ] || { echo "files of version $$VERSION" >/data/format; touch /data/table; }
        echo "database $$VERSION" >/data/server
        trap 'exit 0' TERM
        httpd -f -h /data & wait
  web:
    <<: *serving
    image: ${REGISTRY}/${PROJECT}:latest
    depends_on: [db]
    ports: ["${PORT}:80"]
    volumes: ["assets:/assets", "./certs:/certs:ro"]
    command:
      - sh
      - -c
      - |
        mkdir -p /www/cgi-bin
        [ -e /assets/built ] || echo "assets of release $$RELEASE" >/assets/built
        load() { cat /certs/cert >/www/cert; }
        load
        cat >/www/cgi-bin/state <<'END'
        #!/bin/sh
        state=$$(wget -qO- db/server db/format db/table) || exit
        printf 'Content-Type: text/plain\r\n\r\nrelease %s\n' "$$RELEASE"
        cat /assets/built /www/cert; echo "$$state"
        END
        printf '#!/bin/sh\ntouch /dev/shm/stuck; echo' >/www/cgi-bin/stick
        chmod +x /www/cgi-bin/*
        trap load HUP; trap 'exit 0' TERM
        httpd -f -h /www & until wait; do :; done
volumes: {data: {}, assets: {}}
