# Debian links to libraries of other packages, some of which are optional.
find /usr/share/wordpress -type l ! -exec test -e {} \; -exec rm {} \;
mkdir -p /usr/src /usr/local/etc/php/conf.d
cp -rL /usr/share/wordpress /usr/src
mv /image/wp-config.php /usr/src/wordpress
mv /image/apache2.conf /etc/apache2
rm -rf /var/www/html/* /usr/share/{javascript,nodejs,wordpress} /usr/lib/*/libnode* \
  /usr/bin/{maria,my}* /etc/php/8.2/apache2/conf.d
add_user www-data 33 /var/www /var/www/html /usr/src/wordpress
ln -s /usr/local/etc/php/conf.d /etc/php/8.2/apache2
{
  printf 'extension = %s\n' mysqlnd mysqli xml dom ctype fileinfo iconv
  printf '%s\n' 'zend_extension = opcache' 'display_errors = off' 'log_errors = on'
} >/etc/php/8.2/apache2/php.ini
