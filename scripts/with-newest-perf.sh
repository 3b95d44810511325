#!/usr/bin/env bash
# scripts/with-newest-perf.sh COMMAND...: runs a command with Debian's newest perf first in PATH.
#
# That perf is only unpacked, with its libraries, into .venv/newest-perf. It comes from this
# machine's own apt source. Elsewhere than on Debian, the command is left out.
set -euo pipefail
release=trixie
directory=$(realpath "$(dirname "$0")/..")/.venv/newest-perf

unpack() {
    mkdir -p "$directory"/{bin,lists/partial,archives/partial}
    cd "$directory"
    for suite in $release $release-backports; do
        echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $source $suite main"
    done >sources.list
    apt=(apt-get -qq -o Dir::State="$PWD" -o Dir::State::status=/dev/null -o Dir::Cache="$PWD"
        -o Dir::Etc::SourceList="$PWD/sources.list" -o Dir::Etc::SourceParts=-
        -o Debug::NoLocking=true -o APT::Sandbox::User="$(id -un)"
        -o Acquire::Languages=none -o Acquire::Check-Valid-Until=false)
    "${apt[@]}" update
    "${apt[@]}" install --download-only --no-install-recommends linux-perf/$release-backports
    for package in archives/*.deb; do
        dpkg-deb -x "$package" root
    done
    loader=$(echo "$PWD"/root/usr/lib/*-linux-gnu/ld-linux-*.so.?)
    patchelf --set-interpreter "$loader" --force-rpath --set-rpath "$(dirname "$loader")" \
        --output bin/perf root/usr/bin/perf
}

if ! [ -x "$directory/bin/perf" ]; then
    source=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' 2>/dev/null | sed -n 1p) || true
    if [ -z "$source" ] || ! command -v patchelf >/dev/null; then
        echo "Left out the tests with the newest perf, which need Debian's apt and patchelf." >&2
        exit 0
    fi
    (unpack)
fi
export PATH=$directory/bin:$PATH
perf --version
exec "$@"
