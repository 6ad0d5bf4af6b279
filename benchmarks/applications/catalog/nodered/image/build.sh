mkdir -p /usr/src
mv /download /usr/src/node-red
find /usr/src/node-red -type f \( -name '*.map' -o -name '*.ts' -o -name '*.md' \) -exec rm {} +
add_user node-red 1000 /usr/src/node-red /data
