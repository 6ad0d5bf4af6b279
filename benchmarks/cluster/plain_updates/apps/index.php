<?php echo "release ", getenv("RELEASE"), "\n";
