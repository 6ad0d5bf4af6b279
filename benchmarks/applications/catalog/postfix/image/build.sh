add_user postfix 101 /var/lib/postfix
add_user dovecot 102 /var/empty/dovecot
add_user dovenull 103 /var/empty/dovenull
add_user vmail 5000 /var/vmail
add_user nobody 65534 /var/empty/nobody
echo "postdrop:x:104:" >>/etc/group
chgrp postdrop /usr/sbin/{postdrop,postqueue}
chmod g+s /usr/sbin/{postdrop,postqueue}
mkdir -p /var/spool/postfix /var/lib/dovecot /etc/dovecot
touch /etc/postfix/{main.cf,dynamicmaps.cf}
cp /usr/share/postfix/master.cf.dist /etc/postfix/master.cf
postconf -F '*/*/chroot=n'
