"""A shop of two web services with one transaction. `make shop` starts it, and docs/web-services.md explains it."""
