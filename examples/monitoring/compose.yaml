name: monitoring

services:
  prometheus:
    image: prom/prometheus:v3.5.0
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
    volumes: ["data:/prometheus"]
    deploy: {replicas: 1}

  exporter:
    image: prom/node-exporter:v1.9.1
    hostname: "{{.Node.Hostname}}"
    command: [--path.rootfs=/host]
    volumes: ["/:/host:ro"]
    deploy: {mode: global}

configs:
  prometheus:
    content: |
      scrape_configs:
        - job_name: nodes
          dns_sd_configs:
            - {names: [tasks.exporter], type: A, port: 9100}

volumes:
  data:
