#!/bin/sh
# Prints a suitable interpreter, if possible the one that kvtop is developed with (.python-version).
# With "fast", it prefers one that was built with profile-guided optimization, which makes kvtop
# about a fifth cheaper. Distributions build theirs so, without saying it; pyenv does not.
suitable='import sys; assert sys.version_info >= (3, 11)'
optimized='import ensurepip, sysconfig
assert sys.base_prefix == "/usr" or "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")'

print_first_that_passes() {
    for name in python3.13 python3.14 python3.12 python3.11 python3 /usr/bin/python3; do
        if "$name" -I -c "$1" 2>/dev/null; then
            echo "$name"
            exit 0
        fi
    done
}

[ "${1:-}" != fast ] || print_first_that_passes "$suitable; $optimized"
print_first_that_passes "$suitable"
echo "kvtop needs Python 3.11 or newer: install it with your package manager, pyenv or uv." >&2
exit 1
