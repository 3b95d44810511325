#!/bin/sh
# Installs the missing system packages that pip cannot provide.
#
#   scripts/system-packages.sh run        perf, objdump, libbpf, libdw, libzstd and Python's venv module
#   scripts/system-packages.sh test       also tmux
#   scripts/system-packages.sh test-all   also compilers, runtimes, servers, shells and Chromium
#   scripts/system-packages.sh aarch64    the compilers and runtimes, and QEMU and a compiler for AArch64
#   scripts/system-packages.sh x86_64     those of test, and QEMU and a compiler for x86-64
#   scripts/system-packages.sh python     only a Python that is new enough, if the distribution has one
#
# It always succeeds. Without root or sudo, it prints what to install. A package that this system
# does not offer is left out, and does not prevent the installation of the others.
set -u
mode=${1:-run}
wanted=""

# Usage: need NAME APT_PACKAGES [DNF_PACKAGE PACMAN_PACKAGE]
# If apt's name for a package differs between releases, list the names in order of preference: a|b.
need() {
    case $manager in
    apt-get) wanted="$wanted $2" ;;
    dnf) wanted="$wanted ${3:-}" ;;
    pacman) wanted="$wanted ${4:-}" ;;
    *) wanted="$wanted $1" ;;
    esac
}

# Usage: want COMMAND APT_PACKAGES [DNF_PACKAGE PACMAN_PACKAGE]
# Does what `need` does, unless the command is installed.
want() {
    command -v "$1" >/dev/null 2>&1 || need "$@"
}

# Ubuntu's /usr/bin/perf is a wrapper, which fails unless there is a perf for exactly this kernel.
# kvtop then uses the perf of another kernel.
has_working_perf() {
    command -v perf >/dev/null 2>&1 || return
    for perf in perf /usr/lib/linux-tools/*/perf; do
        "$perf" --version >/dev/null 2>&1 && return
    done
    return 1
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

# Usage: apt_offers PACKAGE
# A version with ~a, ~b or ~rc is a pre-release, such as 3.15.0~rc1. Ubuntu has shipped those.
apt_offers() {
    candidate=$(LC_ALL=C apt-cache policy "$1" 2>/dev/null | grep -m 1 'Candidate: [0-9]') || return
    case "$1 $candidate" in
    python3.*~a[0-9]* | python3.*~b[0-9]* | python3.*~rc*) return 1 ;;
    esac
}

# Divides $wanted into $available and $unavailable, and chooses among alternative names.
choose_packages() {
    available="" unavailable=""
    for names in $wanted; do
        chosen=""
        # shellcheck disable=SC2086 # split at each |
        for name in $(IFS='|' && printf '%s ' $names); do
            if [ "$manager" != apt-get ] || apt_offers "$name"; then
                chosen=$name
                break
            fi
        done
        [ -n "$chosen" ] && available="$available $chosen" || unavailable="$unavailable ${names%%|*}"
    done
}

# Usage: install_packages PACKAGE...
install_packages() {
    # shellcheck disable=SC2086 # a command with its options
    $sudo env DEBIAN_FRONTEND=noninteractive $install "$@" >/dev/null
}

# Installs $wanted, and exits.
install_wanted() {
    # shellcheck disable=SC2086 # This removes the spaces that absent names have left.
    set -- $wanted
    [ $# -gt 0 ] || exit 0
    if [ -z "$manager" ]; then
        echo "To use all features of kvtop, install: $*." >&2
        exit 0
    fi
    if [ "$(id -u)" = 0 ]; then
        sudo=""
    elif command -v sudo >/dev/null 2>&1 && sudo -v -p "Password for %p, to install system packages: " 2>/dev/null; then
        sudo=sudo
    else
        choose_packages
        # A fresh image has no package lists, so apt knows none of the packages.
        [ -n "$available" ] || [ "$mode" = python ] || available=$unavailable
        [ -z "$available" ] || echo "To use all features of kvtop, run as root: $install$available" >&2
        exit 0
    fi

    [ "$manager" != apt-get ] || $sudo apt-get update -qq
    choose_packages
    [ -z "$unavailable" ] || [ "$mode" = python ] || echo "This system does not offer:$unavailable" >&2
    [ -n "$available" ] || exit 0
    echo "Installing:$available" >&2
    # shellcheck disable=SC2086 # a list of packages
    install_packages $available 2>/dev/null && exit 0
    failed=""
    for package in $available; do
        install_packages "$package" || failed="$failed $package"
    done
    [ -z "$failed" ] || echo "Could not install:$failed. kvtop doctor shows what that affects." >&2
    exit 0
}

manager=""
for candidate in apt-get dnf pacman; do
    command -v $candidate >/dev/null 2>&1 && manager=$candidate && break
done
case $manager in
apt-get) install="apt-get install -y --no-install-recommends" ;;
dnf) install="dnf install -y" ;;
pacman) install="pacman -S --noconfirm" ;;
esac

if [ "$mode" = python ]; then
    need python3.15 python3.15-venv python3.15 python
    install_wanted
fi

# Ubuntu has had linux-perf since 25.10. Before that, linux-tools-generic exists for every release,
# while the package for the running kernel does not exist under WSL2 or in a container.
has_working_perf || need perf "linux-perf|linux-tools-generic" perf perf
want objdump binutils binutils binutils
has_library 'libbpf\.so\.[01]' || need libbpf "libbpf1|libbpf0" libbpf libbpf
# libdw brings libelf.
has_library 'libdw\.so\.1' || need libdw "libdw1|libdw1t64" elfutils-libs libelf
has_library 'libzstd\.so\.1' || need libzstd libzstd1 libzstd zstd
if [ "$manager" = apt-get ] && ! python3 -I -c 'import ensurepip' 2>/dev/null; then
    wanted="$wanted python3-venv"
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
    want esbuild esbuild
    want php php-cli php-cli php
    want ruby ruby ruby ruby
    want openssl openssl openssl openssl
    if may_install_servers; then
        want clickhouse-server clickhouse-server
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
    want wrk wrk
    want etcdctl etcd-client etcd etcd
    want jq jq jq jq
    want sudo sudo sudo sudo
    want chromium chromium chromium chromium
    want npm npm npm npm
    want debuginfod-find debuginfod elfutils-debuginfod-client debuginfod
    want redis-cli redis-tools redis redis
    want promtool promtool # Before Debian 13, it is part of prometheus.
    want groff groff-base groff-base groff
    want tc iproute2 iproute-tc iproute2
    want zsh zsh zsh zsh
    want fish fish fish fish
    want zopfli zopfli zopfli zopfli
    want patchelf patchelf
    [ -d /usr/include/nlohmann ] || need nlohmann-json nlohmann-json3-dev json-devel nlohmann-json
    [ -f /usr/include/bpf/bpf_helpers.h ] || need libbpf-headers libbpf-dev libbpf-devel libbpf
    want puma puma
    want podman "podman netavark iptables nftables" podman podman
    want runc runc runc runc
    want musl-gcc musl-tools musl-gcc musl
    if may_install_servers; then
        want redis-server redis-server redis redis
        want mariadbd mariadb-server-core
        ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 || need postgresql postgresql
        want prometheus prometheus
        want nginx nginx nginx nginx
        ls /usr/sbin/php-fpm* >/dev/null 2>&1 || need php-fpm php-fpm php-fpm php-fpm
    fi
fi
install_wanted
