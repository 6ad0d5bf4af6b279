mkdir /app
mv /image/shop.py /app
printf '#!/bin/sh\nexec python3 -m celery "$@"\n' >/usr/local/bin/celery
chmod +x /usr/local/bin/celery
# Importing writes the bytecode, which shortens every start.
python3 -c 'import celery.apps.beat, celery.apps.worker, celery.bin.celery, celery.worker.consumer'
python3 -c 'import flask, gunicorn.app.wsgiapp, kombu.transport.redis, sqlite3, tomllib'
