"""A shop of two web services with one transaction. `make shop` starts it, and docs/guide/web-services.md explains it."""
