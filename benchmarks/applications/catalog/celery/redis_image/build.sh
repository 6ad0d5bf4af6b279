add_user redis 999 /data
