#!/bin/sh
# Prints the path of an installed Python that can run kvtop, or exits with 1 if there is none.
#
#   scripts/find-python.sh [fast] [root-owned]
#
# If $PYTHON is set, that is the only candidate, and the exit code for an unsuitable one is 2.
#
#   fast         Prefer a Python that was built with profile-guided optimization, which makes kvtop
#                about a fifth cheaper. Distributions build theirs that way, and pyenv does not.
#   root-owned   Accept only a Python that no ordinary user can change.
set -u
options=" $* "
names="python3.15 python3"

# Usage: only_root_can_change PATH
# Checks the path, each link on the way to its file, and every directory above them. In a sticky
# directory such as /tmp, other users can add files but cannot replace those of root.
only_root_can_change() {
    for path in "$(realpath -s "$1")" "$(realpath "$1")"; do
        while [ -n "$path" ]; do
            [ -z "$(find -H "$path" -maxdepth 0 \( ! -uid 0 -o ! -perm -1000 \
                \( -perm -002 -o -perm -020 ! -gid 0 \) \) 2>&1)" ] || return
            path=${path%/*}
        done
    done
    [ ! -L "$1" ] || only_root_can_change "$(cd -P "$(dirname "$1")" && realpath -s "$(readlink "$1")")"
}

# Usage: is_root_owned PYTHON
# The program is checked before it is run, because its answers cannot be trusted otherwise.
is_root_owned() {
    only_root_can_change "$1" || return
    for location in 'sys._base_executable' 'os.__file__'; do
        only_root_can_change "$("$1" -I -S -c "import os, sys; print($location)")" || return
    done
}

# Usage: problem_of PYTHON
# Prints why a Python is unsuitable, or nothing if it is suitable.
problem_of() {
    if ! python=$(command -v "$1"); then
        echo "is not installed"
    elif [ "${options#* root-owned }" != "$options" ] && ! is_root_owned "$python" 2>/dev/null; then
        echo "can be changed by an ordinary user, so root must not run kvtop with it"
    elif ! "$python" -I -c 'import sys; assert sys.version_info >= (3, 15)' 2>/dev/null; then
        echo "is not Python 3.15 or newer"
    elif ! "$python" -I -c 'import ensurepip' 2>/dev/null; then
        echo "has no venv module (on Debian and Ubuntu, install the package ${1##*/}-venv)"
    fi
}

# Usage: is_optimized PYTHON
is_optimized() {
    "$1" -I -c 'import sys, sysconfig
assert sys.base_prefix == "/usr" or "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")' 2>/dev/null
}

# Usage: print_first_suitable CONDITION
print_first_suitable() {
    for directory in "" /usr/bin/; do
        for name in $names; do
            if [ -z "$(problem_of "$directory$name")" ] && "$1" "$directory$name"; then
                command -v "$directory$name"
                exit 0
            fi
        done
    done
}

if [ -n "${PYTHON:-}" ]; then
    # zsh and dash do not expand the tilde in: make run PYTHON=~/bin/python3
    [ "${PYTHON#\~/}" = "$PYTHON" ] || PYTHON=$HOME/${PYTHON#\~/}
    problem=$(problem_of "$PYTHON")
    [ -z "$problem" ] && command -v "$PYTHON" && exit 0
    echo "PYTHON=$PYTHON $problem. Choose another Python, or leave out PYTHON to let make choose." >&2
    exit 2
fi
[ "${options#* fast }" = "$options" ] || print_first_suitable is_optimized
print_first_suitable true
case $options in
*" root-owned "*) echo "Found no Python 3.15 or newer that only root can change." >&2 ;;
*) echo "Found no Python 3.15 or newer." >&2 ;;
esac
exit 1
