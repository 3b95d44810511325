# These programs need nothing but their interpreters.
