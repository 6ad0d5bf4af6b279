services:
  smtp:
    image: mailserver:1
    hostname: mail.example.test
    restart: always
    environment:
      - RELEASE=first
    ports:
      - "25:25"
    volumes:
      - ./main.cf:/etc/postfix/main.cf
      - ./queue:/var/spool/postfix
      - ./mail:/var/vmail
  imap:
    image: mailserver:1
    command: [dovecot, -F]
    restart: always
    ports:
      - "143:143"
    volumes:
      - ./dovecot.conf:/etc/dovecot/dovecot.conf:ro
      - ./mail:/var/vmail
