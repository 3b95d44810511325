#!/usr/bin/env bash
# Follows the README on fresh Debians, each with its Python and perf, and this machine's kernel: as a
# user with sudo and as one without. Then it runs the commands of all documents, once for each system,
# and as root the tests of perf's reasons and of whole stacks. For some systems only:
# scripts/distros.sh sid:3.15 trixie:3.13
#
# Needs root and debootstrap. The systems stay in DISTROS for the next time, 1 GB each.
set -euo pipefail
cd "$(dirname "$0")/.."
DISTROS=${DISTROS:-/var/tmp/kvtop-distros}
[ $# -gt 0 ] || set -- bookworm:3.11 trixie:3.13 sid:3.13 sid:3.14 sid:3.15

if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
    echo "Run it as root, with debootstrap installed: apt-get install debootstrap." >&2
    exit 2
fi

inside() { # inside ROOT COMMAND...; the mounts end with the command
    unshare --mount bash -c '
        for at in proc sys dev; do mount --rbind "/$at" "$1/$at"; done
        exec chroot "$1" env -i HOME=/root LANG=C.UTF-8 TERM=xterm-256color \
            PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
            SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt "${@:2}"' inside "$@"
}

try_out() { # try_out PYTHON; inside a system, with a checkout in /srv/kvtop
    set -euo pipefail
    export DEBIAN_FRONTEND=noninteractive
    # A mirror may be behind by more than apt allows.
    printf '%s\n' 'APT::Get::Assume-Yes "true";' 'Acquire::Check-Valid-Until "false";' \
        >/etc/apt/apt.conf.d/kvtop
    apt-get -qq update
    apt-get -qq install sudo gcc libc6-dev "$1" "$1-venv" >/dev/null
    [ "$(readlink /usr/bin/python3)" = "$1" ] || export PYTHON=$1
    for user in guest admin; do
        id $user >/dev/null 2>&1 || useradd --create-home --shell /bin/bash $user
        rm -rf /home/$user/kvtop
        cp -r /srv/kvtop /home/$user/kvtop
        chown -R $user: /home/$user/kvtop
    done
    echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin

    echo "-- a user with sudo, by the first commands of the README"
    cd /home/admin/kvtop
    awk '/^```sh/ { on = 1; next } /^```/ && on { exit } on' README.md >install.sh
    KVTOP_DURATION=5 runuser -u admin -- script -qec 'bash -ex install.sh' install.log >/dev/null ||
        { tail install.log; return 1; }
    runuser -u admin -- sudo kvtop --version

    echo "-- a user without sudo"
    cd /home/guest/kvtop
    setsid --wait runuser -u guest make install </dev/null | tail -n 2
    runuser -l guest -c 'kvtop --once --duration 3 -- python3 kvtop/examples/slow.py' | grep build_csv
    runuser -u guest make uninstall </dev/null

    cd /home/admin/kvtop
    local own=/usr/local/lib/kvtop/bin/python
    $own -m pip install -q --disable-pip-version-check \
        pytest pytest-asyncio pytest-timeout hypothesis textual-serve
    # A fresh system had no python3 before the README's first line.
    if [ "$(readlink /usr/bin/python3)" = "$1" ]; then
        echo "-- the commands of all documents"
        runuser -u admin -- $own -m pytest -m "" tests/docs/test_execution.py
    fi
    echo "-- reasons and whole stacks"
    $own -m pytest -m "" tests/e2e/test_systems.py tests/collectors/perf/test_errors.py
}

failed=""
for system in "$@"; do
    root=$DISTROS/${system%:*} python=python${system#*:}
    echo "== Debian ${system%:*}, $python"
    if [ ! -e "$root/.made" ]; then
        mkdir -p "$root"
        debootstrap --variant=minbase --include=ca-certificates "${system%:*}" "$root" >"$root.log" ||
            { tail -n 3 "$root.log" >&2; exit 1; }
        touch "$root/.made"
    fi
    cp /etc/resolv.conf /etc/hosts "$root/etc/"
    cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
    rm -rf "$root/srv/kvtop"
    mkdir "$root/srv/kvtop"
    git ls-files -z | tar c --null -T - | tar x -C "$root/srv/kvtop"
    inside "$root" bash -c "$(declare -f try_out); try_out $python" || failed="$failed $system"
done
[ -z "$failed" ] || { echo "Failed on:$failed." >&2; exit 1; }
