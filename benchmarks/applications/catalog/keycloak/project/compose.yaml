services:
  keycloak:
    image: keycloak/keycloak:26.0
    command: start --optimized
    restart: unless-stopped
    depends_on:
      postgres:
        condition: service_healthy
    environment:
      KC_DB_URL: jdbc:postgresql://postgres/keycloak
      KC_BOOTSTRAP_ADMIN_USERNAME: ann
      KC_BOOTSTRAP_ADMIN_PASSWORD: example-password
      RELEASE: first
    ports:
      - "8180:8080"
    volumes:
      - ./keycloak.conf:/opt/keycloak/conf/keycloak.conf:ro
  postgres:
    image: postgres:15
    restart: unless-stopped
    environment:
      POSTGRES_USER: keycloak
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets:
      - db_password
    healthcheck:
      test: pg_isready -U keycloak
      interval: 5s
      retries: 20
    volumes:
      - postgres:/var/lib/postgresql/data

secrets:
  db_password:
    file: ./db_password.txt

volumes:
  postgres:
