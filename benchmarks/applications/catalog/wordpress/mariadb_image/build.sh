add_user mysql 999 /var/lib/mysql /run/mysqld
cat >/etc/mysql/my.cnf <<CONFIG
[mariadbd]
skip-name-resolve
pid-file = /run/mysqld/mysqld.pid
CONFIG
# Most of the tools are statically linked, and take 5 MB each.
find /usr/bin -size +3000k ! -name mariadb ! -name mariadb-admin ! -name mariadb-dump \
  ! -name my_print_defaults -exec rm {} +
