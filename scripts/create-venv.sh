#!/bin/sh
# Creates an empty virtual environment with a Python that can run kvtop.
#
#   scripts/create-venv.sh DIRECTORY [OPTION OF find-python.sh]...
#
# It uses an installed Python if there is one, and otherwise installs the distribution's package. If
# there is no such package, uv downloads a Python into DIRECTORY/python, so that removing the
# environment removes that Python too. If all of that fails, it exits with 2.
set -eu
scripts=$(dirname "$0")
venv=$(realpath -m "$1")
shift
version=$(cat "$scripts/../.python-version")
# For root's installation, neither uv nor the Python that fetches uv may come from a user's home.
case " $* " in
*" root-owned "*) download_path=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin ;;
*) download_path=$PATH ;;
esac
uv_requirement='uv>=0.14,<1'

# Usage: fail REASON
fail() {
    cat >&2 <<EOF
kvtop needs Python 3.15 or newer, and could not get it: $1.
Set UV_PYTHON_INSTALL_MIRROR to a mirror that you can reach, or get a Python from conda or pyenv and
name it: make run PYTHON=/path/to/python3. docs/install.md has an example.
EOF
    exit 2
}

# Prints the path of uv. If uv is not installed, it is taken from PyPI for this one download.
get_uv() {
    command -v uv && return
    echo "Installing uv into a temporary directory" >&2
    python3 -I -m venv "$scratch/uv" >/dev/null 2>&1 ||
        fail "neither uv nor python3 with its venv module (the package python3-venv) is installed"
    "$scratch/uv/bin/python" -I -m pip install --quiet --disable-pip-version-check --retries 1 \
        --only-binary :all: "$uv_requirement" >"$scratch/log" 2>&1 ||
        fail "pip could not install uv ($(tail -n 1 "$scratch/log"))"
    echo "$scratch/uv/bin/uv"
}

# Downloads Python into $venv/python, and sets $python.
download_python() {
    uv=$(PATH=$download_path && get_uv)
    echo "Downloading Python $version with uv, into $venv/python" >&2
    # The variables keep uv from writing into the home directory.
    UV_PYTHON_INSTALL_BIN=0 UV_NO_CACHE=1 "$uv" python install --no-config --quiet \
        --install-dir "$venv/python" "$version" >"$scratch/log" 2>&1 ||
        fail "uv could not download Python $version from ${UV_PYTHON_INSTALL_MIRROR:-GitHub} ($(tail -n 1 "$scratch/log" | sed 's/^ *//; s/^cause: //'))"
    chmod -R go-w "$venv/python"
    python=$(printf '%s\n' "$venv/python/cpython-$version".*/bin/"python$version" | sort -V | tail -n 1)
}

# Usage: find_python [OPTION]...
# Sets $python, or fails if no Python was found. An unsuitable $PYTHON ends the script.
find_python() {
    python=$("$scripts/find-python.sh" "$@") && return
    [ $? = 1 ] || exit 2
    return 1
}

if find_python "$@" || { "$scripts/system-packages.sh" python && find_python "$@" 2>/dev/null; }; then
    "$python" -I -m venv --clear "$venv"
    exit
fi
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM
download_python
# This does what venv's --clear does, but keeps the download.
find "$venv" -mindepth 1 -maxdepth 1 ! -name python -exec rm -rf {} +
"$python" -I -m venv "$venv"
