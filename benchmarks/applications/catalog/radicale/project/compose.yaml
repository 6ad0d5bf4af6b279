services:
  radicale:
    image: tomsquest/docker-radicale:3.1
    command: radicale --config /config/config --hosts 0.0.0.0:5232
    restart: unless-stopped
    environment:
      RELEASE: first
    ports:
      - "5232:5232"
    volumes:
      - ./data:/data
      - ./config:/config:ro
