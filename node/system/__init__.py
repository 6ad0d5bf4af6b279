"""What all layers use: the daemon's files, faults, change signals and systemd."""
