# Turns unpacked Debian packages into a small system, and runs the image's own build.sh in it.
set -eu
umask 022

add_user() { # NAME ID HOME [OTHER DIRECTORY...]
  echo "$1:x:$2:$2::$3:/bin/sh" >>/etc/passwd
  echo "$1:x:$2:" >>/etc/group
  mkdir -p "${@:3}"
  chown -R "$2:$2" "${@:3}"
}

busybox ln -sf bash /bin/sh
for applet in $(busybox --list); do
  type -P "$applet" >/tmp/found || busybox ln -sf busybox "/bin/$applet"
done
mkdir -p /run /opt /usr/local/bin
[ -e /var/run ] || ln -s /run /var/run
chmod 1777 /tmp
chmod -R a+rX /base /image
add_user root 0 /root
mv /base/run-as /usr/local/bin
[ ! -e /image/docker-entrypoint.sh ] || mv /image/docker-entrypoint.sh /usr/local/bin

source /image/build.sh

rm -rf /base /image /download /tmp/* /dev/* /{etc,var/cache,var/lib}/apt \
  /usr/share/{doc,i18n,info,locale,man,perl,perl5,zoneinfo/right} \
  /usr/bin/{dpkg,perl}* /usr/lib/*-linux-gnu/{gconv,libperl*,perl*}
