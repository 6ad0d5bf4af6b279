add_user git 1000 /data/git
mv /download/gitea /usr/local/bin
mv /image/app.ini /etc
rm -f /usr/bin/{git-shell,scalar} /usr/lib/git-core/{git-daemon,git-http-*,git-imap-send,scalar}
