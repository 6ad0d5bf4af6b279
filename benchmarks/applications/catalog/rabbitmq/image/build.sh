mkdir -p /etc/rabbitmq
echo '[rabbitmq_management].' >/etc/rabbitmq/enabled_plugins
add_user rabbitmq 999 /var/lib/rabbitmq /var/log/rabbitmq /etc/rabbitmq
# Debian's wrappers in /usr/sbin would switch users and redirect the log.
for program in /usr/lib/rabbitmq/bin/*; do
  printf '#!/bin/sh\nexec %s "$@"\n' "$program" >"/usr/local/bin/${program##*/}"
done
chmod +x /usr/local/bin/*
rm -rf /usr/{bin,lib}/python3*
