"""The Textual applications, their screens, and the commands behind their keys."""
