#!/bin/sh
# Installs the missing system packages that pip cannot provide.
#
#   scripts/system-packages.sh run        perf, objdump, libbpf, libdw, libzstd and Python's venv module
#   scripts/system-packages.sh test       also tmux
#   scripts/system-packages.sh test-all   also compilers, runtimes, servers, shells and Chromium
#   scripts/system-packages.sh aarch64    the compilers and runtimes, and QEMU and a compiler for AArch64
#   scripts/system-packages.sh x86_64     those of test, and QEMU and a compiler for x86-64
#
# Without root or sudo, it prints what to install and still succeeds.
set -u
mode=${1:-run}
missing=""
optional=""

# Usage: want COMMAND APT_PACKAGE DNF_PACKAGE PACMAN_PACKAGE
want() {
    command -v "$1" >/dev/null 2>&1 && return
    case $manager in
    apt-get) missing="$missing $2" ;;
    dnf) missing="$missing $3" ;;
    pacman) missing="$missing $4" ;;
    *) missing="$missing $1" ;;
    esac
}

# Usage: want_if_packaged COMMAND APT_PACKAGE
# For a program that some releases lack. Its tests are skipped there.
want_if_packaged() {
    command -v "$1" >/dev/null 2>&1 && return
    [ "$manager" = apt-get ] && optional="$optional $2"
}

# Usage: has_library PATTERN
has_library() {
    PATH="$PATH:/sbin:/usr/sbin" ldconfig -p 2>/dev/null | grep -q "$1"
}

# Under systemd, installing a server also starts it. On somebody's own machine, its tests are
# skipped instead.
may_install_servers() {
    [ -n "${CI:-}" ] || ! [ -d /run/systemd/system ]
}

manager=""
for candidate in apt-get dnf pacman; do
    command -v $candidate >/dev/null 2>&1 && manager=$candidate && break
done
perf_apt=linux-perf
. /etc/os-release 2>/dev/null && [ "${ID:-}" = ubuntu ] && perf_apt="linux-tools-generic linux-tools-$(uname -r)"

want perf "$perf_apt" perf perf
want objdump binutils binutils binutils
has_library 'libbpf\.so\.[01]' || want libbpf libbpf1 libbpf libbpf
# It brings libelf. Debian 13 and Ubuntu 24.04 call it libdw1t64, which apt finds by this name too.
has_library 'libdw\.so\.1' || want libdw libdw1 elfutils-libs libelf
has_library 'libzstd\.so\.1' || want libzstd libzstd1 libzstd zstd
if [ "$manager" = apt-get ] && ! python3 -I -c 'import ensurepip' 2>/dev/null; then
    missing="$missing python3-venv"
fi
PATH="$PATH:/usr/sbin"
if [ "$mode" != run ]; then
    want tmux tmux tmux tmux
fi
if [ "$mode" != run ] && [ "$mode" != test ]; then
    want gcc gcc gcc gcc
    want g++ g++ gcc-c++ gcc
fi
if [ "$mode" != run ] && [ "$mode" != test ] && [ "$mode" != x86_64 ]; then
    want clang clang clang clang
    want llvm-symbolizer llvm llvm llvm
    want rustc rustc rust rust
    want go golang-go golang go
    want javac default-jdk-headless java-latest-openjdk-devel jdk-openjdk
    want node nodejs nodejs nodejs
    want_if_packaged esbuild esbuild
    want php php-cli php-cli php
    want ruby ruby ruby ruby
    want openssl openssl openssl openssl
    if may_install_servers; then
        want_if_packaged clickhouse-server clickhouse-server
        want etcd etcd-server etcd etcd
    fi
fi
if [ "$mode" = aarch64 ]; then
    want qemu-system-aarch64 qemu-system-arm qemu-system-aarch64 qemu-system-aarch64
    want aarch64-linux-gnu-gcc "gcc-aarch64-linux-gnu libc6-dev-arm64-cross" gcc-aarch64-linux-gnu aarch64-linux-gnu-gcc
fi
if [ "$mode" = x86_64 ]; then
    want qemu-system-x86_64 qemu-system-x86 qemu-system-x86 qemu-system-x86
    want x86_64-linux-gnu-gcc "gcc-x86-64-linux-gnu libc6-dev-amd64-cross" gcc gcc
fi
if [ "$mode" = aarch64 ] || [ "$mode" = x86_64 ]; then
    want mke2fs e2fsprogs e2fsprogs e2fsprogs
    want depmod kmod kmod kmod
fi
if [ "$mode" = test-all ]; then
    want strace strace strace strace
    want jq jq jq jq
    want chromium chromium chromium chromium
    want npm npm npm npm
    want debuginfod-find debuginfod elfutils-debuginfod-client debuginfod
    want redis-cli redis-tools redis redis
    want_if_packaged promtool promtool # Before Debian 13, it is part of prometheus.
    want groff groff-base groff-base groff
    want tc iproute2 iproute-tc iproute2
    want zsh zsh zsh zsh
    want fish fish fish fish
    want zopfli zopfli zopfli zopfli
    want_if_packaged patchelf patchelf
    [ -d /usr/include/nlohmann ] || want nlohmann-json nlohmann-json3-dev json-devel nlohmann-json
    [ -f /usr/include/bpf/bpf_helpers.h ] || want libbpf-headers libbpf-dev libbpf-devel libbpf
    want_if_packaged puma puma
    want podman "podman netavark iptables nftables" podman podman
    want runc runc runc runc
    want musl-gcc musl-tools musl-gcc musl
    if may_install_servers; then
        want redis-server redis-server redis redis
        want_if_packaged prometheus prometheus
        want nginx nginx nginx nginx
        ls /usr/sbin/php-fpm* >/dev/null 2>&1 || want php-fpm php-fpm php-fpm php-fpm
    fi
fi
# Fresh images have no package lists yet, so the optional packages are looked up again below.
add_packaged() {
    unknown=""
    for package in $optional; do
        if LC_ALL=C apt-cache policy "$package" 2>/dev/null | grep -q 'Candidate: [0-9]'; then
            missing="$missing $package"
        else
            unknown="$unknown $package"
        fi
    done
    optional=$unknown
}
add_packaged

case $manager in
apt-get) install="apt-get install -y --no-install-recommends" ;;
dnf) install="dnf install -y" ;;
pacman) install="pacman -S --noconfirm" ;;
*) install="" ;;
esac

[ -z "$missing" ] && exit 0
if [ "$(id -u)" = 0 ]; then
    sudo=""
elif command -v sudo >/dev/null 2>&1 && sudo -v -p "Password for %p, to install$missing: " 2>/dev/null; then
    sudo="sudo"
else
    echo "To use all features of kvtop, install:$missing (for example: sudo ${install:-install}$missing)." >&2
    exit 0
fi
[ -z "$install" ] && { echo "To use all features of kvtop, install:$missing." >&2; exit 0; }
echo "Installing:$missing" >&2
[ "$manager" = apt-get ] && $sudo apt-get update -qq
add_packaged
# shellcheck disable=SC2086 # a list of packages
DEBIAN_FRONTEND=noninteractive $sudo $install $missing >/dev/null ||
    echo "Could not install:$missing. kvtop still runs, and reports which features are unavailable." >&2
