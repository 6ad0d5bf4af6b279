"""Pure certificate logic: renewal timing and the diagnosis of TLS failures."""
