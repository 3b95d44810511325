"""Reads the JavaScript stacks of Node.js."""
