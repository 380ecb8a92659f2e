"""Settings. `model` defines and validates them, and `sources` reads them from arguments, files and the environment."""
