"""The Redis protocol (RESP) front end of the store."""
