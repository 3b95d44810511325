#!/usr/bin/env bash
# Builds the portable tarball into dist/, or into the directory given as the argument.
#
#   kvtop              the launcher; raft_server, kv_stress_test and simple_stress_test are beside it
#   share/             the man page and the JSON schemas
#   bin/, lib/         Python, libdw and their libraries from conda-forge, kvtop's packages, and libbpf
#   bin/kvtop-tools/   objdump from conda-forge, and a script that starts perf
#   perf/              this system's perf, with all its libraries and its own dynamic linker
#   licenses/          each package's license, and where to get its source
#
# conda-forge has no libbpf, and its perf cannot use tracepoints. So both are this system's, which
# should be Debian 12: the libbpf of later releases needs a newer glibc than the tarball may.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/.."
umask 022
export LC_ALL=C

OLDEST_GLIBC=2.28
PYTHON_VERSION=$(<.python-version)
# Later builds need libzstd. objdump runs as a user who may be unable to reach our libraries.
BINUTILS_VERSION=2.43

fail() {
    echo "$1" >&2
    exit 2
}

command -v micromamba >/dev/null ||
    fail "The build needs micromamba to get Python and binutils from conda-forge. Install it and put it in PATH."
command -v cc >/dev/null || fail "The build needs a C compiler for the launcher. Run: sudo apt install gcc"
[ "$(uname -m)" = x86_64 ] || fail "The build supports only x86-64."
dpkg-query --listfiles linux-perf libbpf1 2>/dev/null | grep -c 'libbpf\.so\.1$' >/dev/null ||
    fail "The build takes perf and libbpf from Debian 12. There, run: sudo apt install linux-perf libbpf1"

dist=$(realpath -m "${1:-dist}")
scratch=$(realpath "$(mktemp -d)")
trap 'rm -rf "$scratch"' EXIT
conda=$scratch/conda
binutils=$conda/bin/x86_64-conda-linux-gnu
bundle=$scratch/kvtop-portable
python=$bundle/bin/python$PYTHON_VERSION
stdlib=$bundle/lib/python$PYTHON_VERSION

# Usage: take FILE DESTINATION
# Copies a file, and notes it so that its package's license is included.
take() {
    install -D "$1" "$2"
    realpath "$1" >>"$scratch/taken"
}

# Usage: libraries_of FILE...
libraries_of() {
    ldd "$@" | awk '$2 == "=>" && $3 ~ /^\// { print $3 }' | sort -u
}

add_python() {
    take "$conda/bin/python$PYTHON_VERSION" "$python"
    mkdir "$bundle/lib"
    cp -r "$conda/lib/python$PYTHON_VERSION" "$stdlib"
    rm -rf "$stdlib"/{site-packages,config-*,ensurepip,idlelib,pydoc_data,test,tkinter,turtledemo} \
        "$stdlib"/lib-dynload/{_curses,_sqlite3,_test,_tkinter,readline}*
    "$conda/bin/python" -I -m pip install --quiet --disable-pip-version-check --no-compile \
        --root-user-action ignore --only-binary :all: --target "$stdlib/site-packages" .
    rm -r "$stdlib"/site-packages/{bin,*.dist-info/direct_url.json}
    mv "$stdlib/site-packages/share" "$bundle/share"
    # With this file, Python ignores PYTHONPATH and the current directory, also in kvtop's children.
    printf "../lib/python$PYTHON_VERSION/%s\n" . lib-dynload site-packages >"$python._pth"
}

# Usage: add_launcher NAME [COMPILER OPTION]...
# It is linked against the old glibc that comes with conda-forge's binutils.
add_launcher() {
    local old_glibc=$conda/x86_64-conda-linux-gnu/sysroot
    cc --sysroot "$old_glibc" -B "$old_glibc/usr/lib64" -L "$old_glibc/usr/lib64" -Os -s -Wall -Werror \
        -D "PYTHON=\"bin/python$PYTHON_VERSION\"" "${@:2}" -o "$bundle/$1" scripts/portable-launcher.c
}

# Each runs a script of its own name, by which kvtop finds the process: kvtop raft_server.
add_store_programs() {
    local name
    for name in raft_server kv_stress_test simple_stress_test; do
        printf 'from kvtop.__main__ import %s\n\nif __name__ == "__main__":\n    raise SystemExit(%s())\n' \
            "$name" "$name" >"$bundle/lib/$name"
        add_launcher "$name" -D "SCRIPT=\"lib/$name\""
    done
}

# Python finds them through its RPATH. Only glibc is left to the host.
add_libraries() {
    take /usr/lib/x86_64-linux-gnu/libbpf.so.1 "$bundle/lib/libbpf.so.1"
    local users libraries library
    for library in libdw.so.1 libelf.so.1 libzstd.so.1; do
        take "$conda/lib/$library" "$bundle/lib/$library"
    done
    mapfile -t users < <(find "$bundle/lib" -name '*.so*')
    libraries=$(LD_LIBRARY_PATH=$conda/lib libraries_of "${users[@]}" | grep "^$conda/")
    while read -r library; do
        take "$library" "$bundle/lib/${library##*/}"
    done <<<"$libraries"
    # The symbols stay, because the example cluster is profiled in this Python.
    find "$python" "$bundle/lib" \( -name '*.so*' -o -path "$python" \) \
        -exec "$binutils-strip" --strip-debug {} +
}

add_objdump() {
    take "$binutils-objdump" "$bundle/bin/kvtop-tools/objdump"
}

add_perf() {
    local library
    for library in $(libraries_of /usr/bin/perf) /usr/libexec/coreutils/libstdbuf.so; do
        take "$library" "$bundle/perf/lib/${library##*/}"
    done
    take /usr/bin/perf "$bundle/perf/lib/perf"
    # The process gets the name of the dynamic linker's file.
    take /lib64/ld-linux-x86-64.so.2 "$bundle/perf/perf"
    cat >"$bundle/bin/kvtop-tools/perf" <<'EOF'
#!/bin/sh
perf=${0%/*}/../../perf
# A library that the host preloads may not fit our glibc. That of stdbuf is needed, so we have our own.
if [ -n "${LD_PRELOAD:-}" ]; then
    "$perf/perf" --library-path '$ORIGIN' "$perf/lib/perf" --version >/dev/null 2>&1 </dev/null || unset LD_PRELOAD
fi
exec "$perf/perf" --library-path '$ORIGIN' --preload libstdbuf.so "$perf/lib/perf" "$@"
EOF
    chmod +x "$bundle/bin/kvtop-tools/perf"
}

check_glibc() {
    local file needed
    find "$bundle/kvtop" "$python" "$bundle/bin/kvtop-tools/objdump" "$bundle/lib" \
        \( -name '*.so*' -o ! -path "$bundle/lib*" \) | while read -r file; do
        needed=$("$binutils-objdump" -p "$file" | sed -n 's/.* GLIBC_\([0-9.]*\)$/\1/p' | sort -V | tail -n 1)
        printf '%s\n' "$needed" $OLDEST_GLIBC | sort -V -C ||
            fail "${file#"$bundle/"} needs glibc $needed, but the tarball must run on $OLDEST_GLIBC. Build it on Debian 12."
    done
}

# Usage: add_conda_license FILE
# Prints the line of the file's package for SOURCES.txt.
add_conda_license() {
    local record name version build directory
    record=$(grep -lF "\"${1#"$conda/"}\"" "$conda"/conda-meta/*.json)
    read -r name version build directory < <("$python" -c '
import json, sys
record = json.load(sys.stdin)
print(record["name"], record["version"], record["build"], record["link"]["source"])' <"$record")
    mkdir -p "$bundle/licenses/conda-forge/$name"
    if [ -d "$directory/info/licenses" ]; then
        cp -rL "$directory/info/licenses/." "$bundle/licenses/conda-forge/$name"
    elif [ "$name" = libgcc ] || [ "$name" = libstdcxx ]; then
        cp "$conda/share/licenses/libstdc++/RUNTIME.LIBRARY.EXCEPTION" /usr/share/common-licenses/GPL-3 \
            "$bundle/licenses/conda-forge/$name"
    else
        fail "conda-forge's $name has no license file."
    fi
    echo "conda-forge  $name=$version=$build"
}

# Usage: add_debian_license FILE
# Prints the line of the file's source package for SOURCES.txt.
add_debian_license() {
    local package
    # dpkg knows some files of /usr/lib by their older path, in /lib.
    package=$(dpkg-query --search "$1" 2>/dev/null || dpkg-query --search "${1#/usr}")
    package=$(sed -n '/^diversion/!s/: .*//p' <<<"$package")
    install -D -m 644 "/usr/share/doc/${package%:*}/copyright" "$bundle/licenses/debian/${package%:*}/copyright"
    dpkg-query --show --showformat 'Debian       ${source:Package}=${source:Version}\n' "$package"
}

add_licenses() {
    local file
    install -D -m 644 LICENSE "$bundle/licenses/LICENSE"
    mkdir "$bundle/licenses/debian"
    cp -rL /usr/share/common-licenses "$bundle/licenses/debian"
    cat >"$bundle/licenses/SOURCES.txt" <<EOF
kvtop's license is in LICENSE. The other programs and libraries in this archive have their own, in
debian/ and conda-forge/. Those of the Python packages are in their .dist-info directories, under
../lib/python$PYTHON_VERSION/site-packages.

perf and objdump are separate programs under the GNU GPL, and several libraries are under the GPL or
the LGPL. They are the binaries of the packages below, some without debug information.

kvtop loads libdw and libelf, of elfutils, at run time, and uses them under the GNU LGPL, version 3
or later. Its text is in conda-forge/elfutils, and refers to debian/common-licenses/GPL-3. You may
replace ../lib/libdw.so.1 and ../lib/libelf.so.1 with your own builds.

To get the source of a Debian package, run: apt-get source NAME=VERSION
Debian's snapshot archive keeps the versions that its mirrors no longer have.

To get the source of a conda-forge package, install NAME=VERSION=BUILD with micromamba. In its
package cache, the directory info/recipe has the build scripts and the patches, and gives the
address and the checksum of the source archive.

EOF
    while read -r file; do
        case $file in
        "$conda"/*) add_conda_license "$file" ;;
        *) add_debian_license "$file" ;;
        esac
    done <"$scratch/taken" | sort -u >>"$bundle/licenses/SOURCES.txt"
}

# Libraries such as OpenSSL load files from the prefix that is compiled into them. That must not be
# our temporary directory, which any user could create on the host.
micromamba create --quiet --yes --prefix "$conda" --relocate-prefix /nonexistent --no-pyc \
    --override-channels --channel conda-forge \
    "python=$PYTHON_VERSION" pip "binutils_impl_linux-64=$BINUTILS_VERSION" \
    "sysroot_linux-64=$OLDEST_GLIBC" elfutils zstd libstdcxx
add_python
add_launcher kvtop
add_store_programs
add_libraries
add_objdump
add_perf
check_glibc
add_licenses
# The directory may be read-only, and copying it may change the times of its files.
find "$stdlib" -name __pycache__ -prune -exec rm -r {} +
"$python" -B -m compileall -q -s "$scratch" --invalidation-mode unchecked-hash "$stdlib"

version=$("$bundle/kvtop" --version)
tarball=$dist/kvtop-${version##* }-linux-x86_64.tar.gz
mkdir -p "$dist"
# gzip, because a minimal system has no xz.
tar --create --gzip --file "$tarball" --directory "$scratch" --sort name \
    --owner 0 --group 0 --numeric-owner --mode a+rX,go-w kvtop-portable
echo "Built $tarball ($(du --si --apparent-size "$tarball" | cut -f 1)B)."
