#!/usr/bin/env bash
# Builds the AArch64 system that `make test-arm` boots: DIRECTORY/kernel and DIRECTORY/root.ext4.
#
#   scripts/arm-image.sh DIRECTORY     needs Debian, and a Python with pip in $PYTHON
#
# The packages are those of this machine's release, from its own apt sources. They are only
# unpacked, so nothing is emulated and nothing needs root. Downloads are kept in DIRECTORY.
set -euo pipefail
mkdir -p "$1"
directory=$(realpath "$1")
root=$directory/root
cd "$(dirname "$0")/.."
PATH=$PATH:/usr/sbin
packages="linux-image-cloud-arm64 busybox-static linux-perf binutils libbpf1 python3 nodejs default-jre-headless"

# apt, with a state of its own in which nothing is installed.
arm_apt() {
    apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o Debug::NoLocking=true \
        -o Dir::State="$directory/apt" -o Dir::State::status=/dev/null -o Dir::Cache="$directory/apt" \
        -o APT::Sandbox::User="$(id -un)" "$@"
}

echo "Downloading Debian's packages for arm64" >&2
mkdir -p "$directory"/apt/{lists,archives}/partial
arm_apt update || echo "Going on with the sources that have answered." >&2
arm_apt autoclean
# shellcheck disable=SC2086 # a list of packages
arm_apt install --download-only --no-install-recommends $packages

echo "Unpacking them" >&2
rm -rf "$root"
mkdir -p "$root"/{usr/{bin,sbin,lib},dev,proc,sys,tmp,work}
ln -s usr/{bin,sbin,lib} "$root"
for package in "$directory"/apt/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" |
        tar -x -C "$root" --keep-directory-symlink --exclude=./usr/share/{doc,man,locale}
done
mv "$root"/boot/vmlinuz-* "$directory/kernel"
ln -s ../lib/jvm/default-java/bin/java "$root/usr/bin/java"
cp tests/arm/init.sh "$root/init"

echo "Installing the wheels that kvtop needs" >&2
# Debian's Python has the same version on this machine, and so the same bytecode.
version=$(/usr/bin/python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')
"$PYTHON" -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["dependencies"], sep="\n")' \
    <pyproject.toml >"$directory/requirements.txt"
pip=("$PYTHON" -m pip --quiet --disable-pip-version-check)
"${pip[@]}" install --no-compile --only-binary :all: --root-user-action ignore \
    --platform manylinux2014_aarch64 --platform manylinux_2_28_aarch64 --python-version "$version" \
    --target "$root/usr/lib/python3/dist-packages" --requirement "$directory/requirements.txt"
/usr/bin/python3 -m compileall -qq "$root/usr/lib/python$version" "$root/usr/lib/python3"

rm -f "$directory/root.ext4"
mke2fs -q -t ext4 -d "$root" "$directory/root.ext4" 2G
rm -r "$root"
