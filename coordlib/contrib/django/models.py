"""This app has no models. Django only sends `pre_migrate` to apps that have this module."""
