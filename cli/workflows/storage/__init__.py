"""Lists, prunes, copies and backs up the images and volumes on the cluster's nodes."""
