"""Translates gRPC calls: decodes, authorizes and routes each, and filters its response."""
