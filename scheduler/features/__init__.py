"""One package for each subject; its `feature.py` declares its RPCs, loops and checks."""
