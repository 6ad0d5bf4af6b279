"""What both daemons need: settings, logging, metrics and background loops."""
