"""Pure logic shared by all container runtimes: platforms, signals, logins and volumes."""
