"""The screens of the terminal application, one module each."""
