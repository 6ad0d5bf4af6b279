#!/bin/bash
set -e
settings=/data/gitea/conf/app.ini
if [ ! -e $settings ]; then
  mkdir -p /data/git /data/gitea/conf
  cp /etc/app.ini $settings
  chown -R git:git /data/git /data/gitea
fi
export HOME=/data/git
# Each variable GITEA__section__KEY becomes a setting. The last value in the file counts.
env | sed -n 's/^GITEA__\([a-z]*\)__/[\1]\n/p' >>$settings
exec run-as git "$@"
