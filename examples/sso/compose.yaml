name: sso

services:
  app:
    image: traefik/whoami:v1.11 # prints the request's headers
    restart: unless-stopped
    x-dray:
      ingress:
        - host: ${DOMAIN:-app.test}
          port: 80
          forward_auth: &login
            service: auth
            port: 4180
            headers: [X-Auth-Request-User, X-Auth-Request-Email]
        - host: ${DOMAIN:-app.test}
          port: 80
          path: /admin
          allow: ["${OFFICE:-192.0.2.0/24}"]
          forward_auth: *login

  auth:
    image: ${OAUTH2_PROXY_IMAGE:?name an image of oauth2-proxy 7}
    restart: unless-stopped
    command:
      - --http-address=0.0.0.0:4180
      - --reverse-proxy
      - --upstream=static://202 # the response for a user who is signed in
      - --set-xauthrequest
      - --skip-provider-button
      - --provider=oidc
      - --oidc-issuer-url=${ISSUER:-https://id.test}
      - --client-id=${CLIENT_ID:-app}
      - --client-secret-file=/run/secrets/client_secret
      - --cookie-secret-file=/run/secrets/cookie_secret
      - --code-challenge-method=S256
      - --email-domain=${EMAIL_DOMAIN:-example.com}
    secrets: [client_secret, cookie_secret]
    deploy: {replicas: 2} # sessions are cookies, so either replica accepts them
    x-dray:
      ingress:
        - {host: "${DOMAIN:-app.test}", port: 4180, path: /oauth2} # where users return to

secrets:
  client_secret: {environment: CLIENT_SECRET}
  cookie_secret: {environment: COOKIE_SECRET}
