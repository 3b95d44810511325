"""Configuration: options come from the command line, the environment, a file or their defaults."""
