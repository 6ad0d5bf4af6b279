<?php
if (getenv("CRASH")) throw new Exception("a class is missing");
if (rand(0, 99) < (int) getenv("ERROR_PERCENT")) http_response_code(500);
echo "release ", getenv("RELEASE");
