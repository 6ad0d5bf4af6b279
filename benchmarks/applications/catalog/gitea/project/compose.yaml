services:
  server:
    image: gitea/gitea:1.25
    restart: always
    env_file: gitea.env
    environment:
      - GITEA__database__DB_TYPE=sqlite3
      - GITEA__server__HTTP_PORT=3000
      - RELEASE=first
    networks:
      - forge
    ports:
      - "3000:3000"
      - "2222:22"
    volumes:
      - ./gitea:/data

networks:
  forge:
