add_user radicale 2999 /data /config
# Importing writes the bytecode, which shortens every start.
python3 -c 'import radicale.__main__, radicale.auth.htpasswd, radicale.storage.multifilesystem'
