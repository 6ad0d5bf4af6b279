services:
  node-red:
    image: nodered/node-red:4.0
    restart: unless-stopped
    environment:
      NODE_OPTIONS: --max-old-space-size=256
      RELEASE: first
    ports:
      - "1880:1880"
    volumes:
      - node-red-data:/data
      - ./settings.js:/data/settings.js:ro

volumes:
  node-red-data:
