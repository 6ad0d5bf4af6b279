x-shop: &shop
  image: dray-test/shop:1
  restart: unless-stopped
  depends_on:
    - redis
  environment:
    REDIS_URL: redis://redis:6379/0
    SETTINGS: /conf/shop.toml
    RELEASE: first
  volumes:
    - ./conf:/conf:ro

services:
  web:
    <<: *shop
    ports:
      - "8000:8000"
    volumes:
      - ./conf:/conf:ro
      - ./app.db:/app/app.db
      - ./uploads:/app/uploads
  worker:
    <<: *shop
    command: celery -A shop worker --concurrency 1
  beat:
    <<: *shop
    command: celery -A shop beat
  redis:
    image: redis:7
    command: redis-server --appendonly yes
    restart: unless-stopped
    volumes:
      - redis:/data

volumes:
  redis:
