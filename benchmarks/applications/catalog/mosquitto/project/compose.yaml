services:
  mqtt:
    image: eclipse-mosquitto:2
    container_name: mosquitto
    restart: unless-stopped
    environment:
      - RELEASE=first
    ports:
      - 1883:1883
    volumes:
      - ./config:/mosquitto/config
      - /mosquitto/data
