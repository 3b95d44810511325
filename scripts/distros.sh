#!/usr/bin/env bash
# Tests the installation on fresh Debian chroots, each with its own perf.
#
# In each chroot it follows the README as a user with sudo and as one without. It then runs the
# commands in the documentation, and the tests of perf's error messages and of complete stacks.
#
#   scripts/distros.sh              all supported releases
#   scripts/distros.sh sid trixie   only these
#
# Requires root and debootstrap. The chroots (1 GB each) are kept in $DISTROS for the next run.
set -euo pipefail
cd "$(dirname "$0")/.."
DISTROS=${DISTROS:-/var/tmp/kvtop-distros}
[ $# -gt 0 ] || set -- bookworm trixie sid

if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
    echo "Run it as root, with debootstrap installed: apt-get install debootstrap." >&2
    exit 2
fi

# Usage: in_chroot ROOT COMMAND...
# The mounts are private and disappear when the command exits.
in_chroot() {
    unshare --mount bash -c '
        for dir in proc sys dev; do mount --rbind "/$dir" "$1/$dir"; done
        exec chroot "$1" env -i HOME=/root LANG=C.UTF-8 TERM=xterm-256color \
            PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
            SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt "${@:2}"' in_chroot "$@"
}

# Runs inside a chroot that has a checkout in /srv/kvtop.
test_installation() {
    set -euo pipefail
    export DEBIAN_FRONTEND=noninteractive
    # A mirror's index can be older than apt accepts by default.
    printf '%s\n' 'APT::Get::Assume-Yes "true";' 'Acquire::Check-Valid-Until "false";' \
        >/etc/apt/apt.conf.d/kvtop
    apt-get -qq update
    apt-get -qq install sudo gcc libc6-dev >/dev/null
    for user in guest admin; do
        id $user >/dev/null 2>&1 || useradd --create-home --shell /bin/bash $user
        rm -rf /home/$user/kvtop
        cp -r /srv/kvtop /home/$user/kvtop
        chown -R $user: /home/$user/kvtop
    done
    echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin

    echo "-- a user with sudo, following the first commands in the README"
    cd /home/admin/kvtop
    printf '%s\n' 'sudo apt install make python3-venv' 'make run' 'make install' >install.sh
    KVTOP_DURATION=5 runuser -u admin -- script -qec 'bash -ex install.sh' install.log >/dev/null ||
        { tail install.log; return 1; }
    runuser -u admin -- sudo kvtop --version

    echo "-- a user without sudo"
    cd /home/guest/kvtop
    setsid --wait runuser -u guest make install </dev/null | tail -n 2
    runuser -l guest -c 'kvtop --once --duration 3 -- python3 kvtop/examples/slow.py' 2>&1 | grep build_csv
    runuser -u guest make uninstall </dev/null

    cd /home/admin/kvtop
    local kvtop_python=/usr/local/lib/kvtop/bin/python
    $kvtop_python -m pip install -q --disable-pip-version-check \
        pytest pytest-asyncio pytest-timeout hypothesis
    echo "-- the commands in the documentation"
    runuser -u admin -- $kvtop_python -m pytest -m "" tests/docs/test_execution.py
    echo "-- perf's error messages and complete stacks"
    $kvtop_python -m pytest -m "" tests/e2e/test_systems.py tests/collectors/perf/test_errors.py
}

failed=""
for system in "$@"; do
    root=$DISTROS/$system
    echo "== Debian $system"
    if [ ! -e "$root/.made" ]; then
        mkdir -p "$root"
        debootstrap --variant=minbase --include=ca-certificates "$system" "$root" >"$root.log" ||
            { tail -n 3 "$root.log" >&2; exit 1; }
        touch "$root/.made"
    fi
    cp /etc/resolv.conf /etc/hosts "$root/etc/"
    cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
    rm -rf "$root/srv/kvtop"
    mkdir "$root/srv/kvtop"
    git ls-files -z | tar c --null -T - | tar x -C "$root/srv/kvtop"
    in_chroot "$root" bash -c "$(declare -f test_installation); test_installation" || failed="$failed $system"
done
[ -z "$failed" ] || { echo "Failed on:$failed." >&2; exit 1; }
