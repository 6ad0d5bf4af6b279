# Where dray deliberately differs from `docker compose`. The manual's table is generated from this.
# `compose`, `dray` and `reason` are short Markdown; `says` is a pattern for dray's message.

# --- up, wait ---


# --- run ---


# --- down, stop, start, restart, scale ---


# --- other commands, flags and variables ---


# --- names, and what a container sees ---


# --- files on other nodes ---

local-directory-is-not-shared:
  compose: mounts a local directory, such as `./src`, for writing
  dray: "[refuses it](#bind-mounts-of-local-paths), unless the service runs on this machine"
  reason: other nodes do not have the directory
  says: ":ro"
