"""A check of the deployment guide's units under a real systemd. `make systemd` runs it."""
