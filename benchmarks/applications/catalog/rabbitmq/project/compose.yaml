services:
  rabbitmq:
    image: rabbitmq:3.10-management
    restart: unless-stopped
    environment:
      RELEASE: first
    ports:
      - "5672:5672"
      - "15672:15672"
    volumes:
      - data:/var/lib/rabbitmq
      - ./rabbitmq.conf:/etc/rabbitmq/rabbitmq.conf:ro

volumes:
  data:
