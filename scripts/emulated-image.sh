#!/usr/bin/env bash
# Builds a system for QEMU: DIRECTORY/root.ext4, and DIRECTORY/vmlinuz-VERSION for each kernel.
#
#   scripts/emulated-image.sh DIRECTORY aarch64    for `tests/emulated/arm.py`: with Java and Node.js
#   scripts/emulated-image.sh DIRECTORY x86_64     for `tests/emulated/kernels.py`: with three kernels
#
# It needs Debian, micromamba, and kvtop's Python with pip in $PYTHON. The programs are those of this
# machine's release, from its own apt sources, and kvtop's Python is conda-forge's. They are only
# unpacked, so nothing is emulated and nothing needs root. Downloads are kept in DIRECTORY.
set -euo pipefail
mkdir -p "$1"
directory=$(realpath "$1")
machine=$2
root=$directory/root
cd "$(dirname "$0")/.."
PATH=$PATH:/usr/sbin
packages="busybox-static coreutils kmod linux-perf binutils libbpf1 libdw1 libzstd1 python3"
case $machine in
aarch64)
    architecture=arm64 platform=linux-aarch64
    packages+=" nodejs default-jre-headless"
    kernel_releases=$(. /etc/os-release && echo "$VERSION_CODENAME")
    ;;
x86_64)
    architecture=amd64 platform=linux-64
    kernel_releases="bullseye bookworm trixie"
    ;;
esac

# Usage: use_apt_state DIRECTORY
# Sets $apt to the options for a state of its own, in which nothing is installed.
use_apt_state() {
    mkdir -p "$1"/{lists,archives}/partial
    apt=(-qq -o APT::Architecture="$architecture" -o APT::Architectures="$architecture"
        -o Dir::State="$1" -o Dir::State::status=/dev/null -o Dir::Cache="$1"
        -o Debug::NoLocking=true -o APT::Sandbox::User="$(id -un)")
}

# Usage: download_kernel RELEASE
# A cloud kernel has NVMe and ext4 built in, so it needs no initramfs.
download_kernel() (
    use_apt_state "$directory/apt-$1"
    cd "$directory/apt-$1/archives"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >../sources.list
    apt+=(-o Dir::Etc::SourceList="$PWD/../sources.list" -o Dir::Etc::SourceParts=-)
    apt-get "${apt[@]}" update
    package=$(apt-cache "${apt[@]}" depends "linux-image-cloud-$architecture" | awk '/Depends: linux-image-/ { print $2 }')
    rm -f ./*.deb
    apt-get "${apt[@]}" download "$package"
)

echo "Downloading Debian's packages for $architecture" >&2
use_apt_state "$directory/apt"
apt-get "${apt[@]}" update || echo "Going on with the sources that have answered." >&2
apt-get "${apt[@]}" autoclean
# shellcheck disable=SC2086 # a list of packages
apt-get "${apt[@]}" install --download-only --no-install-recommends $packages
# shellcheck disable=SC2016 # a field of apt
mirror=$(apt-get "${apt[@]}" indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
for release in $kernel_releases; do
    download_kernel "$release"
done

echo "Unpacking them" >&2
rm -rf "$root" "$directory"/vmlinuz-*
mkdir -p "$root"/{usr/{bin,sbin,lib,lib64},dev,proc,sys,tmp,work}
ln -s usr/{bin,sbin,lib,lib64} "$root"
for package in "$directory"/apt*/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" |
        tar -x -C "$root" --keep-directory-symlink --exclude=./usr/share/{doc,man,locale}
done
for kernel in "$root"/boot/vmlinuz-*; do
    depmod -b "$root" "${kernel##*/vmlinuz-}" # sock_diag is in modules.
    mv "$kernel" "$directory"
done
cp tests/emulated/init.sh "$root/init"

echo "Installing kvtop's Python, and the wheels that it needs" >&2
version=$(cat .python-version)
CONDA_OVERRIDE_GLIBC=2.28 micromamba create --quiet --yes --no-pyc --platform "$platform" \
    --prefix "$root/opt/python" --relocate-prefix /opt/python \
    --override-channels --channel conda-forge "python=$version"
"$PYTHON" -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["dependencies"], sep="\n")' \
    <pyproject.toml >"$directory/requirements.txt"
pip=("$PYTHON" -m pip --quiet --disable-pip-version-check)
"${pip[@]}" install --no-compile --only-binary :all: --root-user-action ignore \
    --platform "manylinux2014_$machine" --platform "manylinux_2_28_$machine" --python-version "$version" \
    --target "$root/opt/python/lib/python$version/site-packages" \
    --requirement "$directory/requirements.txt"
# Each Python has the same version on this machine, and so the same bytecode.
"$PYTHON" -m compileall -qq -x /test/ "$root/opt/python/lib/python$version"
/usr/bin/python3 -m compileall -qq "$root"/usr/lib/python3*

rm -f "$directory/root.ext4"
mke2fs -q -t ext4 -d "$root" "$directory/root.ext4" 2G
rm -r "$root"
