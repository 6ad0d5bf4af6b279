#!/bin/sh
# GET lists the items in the cart; POST adds its body as an item.
touch /data/items
if [ "$REQUEST_METHOD" = POST ]; then
  printf '%s\n' "$(head -c "$CONTENT_LENGTH")" >>/data/items
fi
printf 'Content-Type: text/plain\r\n\r\n'
sort -u /data/items
