#!/bin/sh
# Installs kvtop, its man page, JSON schemas and shell completions, and the programs of the Raft store.
#
# The prefix is $PREFIX if that is set. Otherwise it is /usr/local, so that sudo finds kvtop too, or
# ~/.local for a user who cannot become root. With the argument "remove", it uninstalls everything.
set -eu
cd "$(dirname "$0")/.."
umask 022

store_commands="raft_server kv_stress_test simple_stress_test"
prefix=/usr/local
if [ -n "${PREFIX:-}" ]; then
    prefix=$(realpath -m "$PREFIX")
elif [ "$(id -u)" != 0 ]; then
    # sudo prompts on the terminal, so hiding stderr only hides its "not in sudoers" message.
    if command -v sudo >/dev/null && sudo -v -p "Password for %p, to install in /usr/local: " 2>/dev/null; then
        exec sudo -H PYTHON="${PYTHON:-}" \
            ${UV_PYTHON_INSTALL_MIRROR:+"UV_PYTHON_INSTALL_MIRROR=$UV_PYTHON_INSTALL_MIRROR"} "$0" "$@"
    fi
    prefix=$HOME/.local
fi
venv=$prefix/lib/kvtop
bin=$prefix/bin
share=$prefix/share
man=$share/man/man1/kvtop.1
bash=$share/bash-completion/completions/kvtop
zsh=$share/zsh/site-functions/_kvtop
fish=$share/fish/vendor_completions.d/kvtop.fish

if [ "${1:-}" = remove ]; then
    [ "$(readlink /usr/bin/kvtop)" != "$venv/bin/kvtop" ] || rm /usr/bin/kvtop
    for name in $store_commands; do
        [ "$(readlink "$bin/$name")" != "$venv/bin/$name" ] || rm "$bin/$name"
    done
    rm -rf "$venv" "$bin/kvtop" "$share/kvtop" "$man" "$bash" "$zsh" "$fish"
    echo "Removed kvtop from $prefix."
    exit
fi
scripts/system-packages.sh run
if [ "$(id -u)" = 0 ]; then
    scripts/create-venv.sh "$venv" fast root-owned
else
    scripts/create-venv.sh "$venv" fast
fi
echo "Installing kvtop and what it needs into $venv (about a minute)"
"$venv/bin/python" -I -m pip install --quiet --disable-pip-version-check .
mkdir -p "$bin" "${man%/*}" "${bash%/*}" "${zsh%/*}" "${fish%/*}"
ln -sf "$venv/bin/kvtop" "$bin/kvtop"
for name in $store_commands; do
    # The C++ project that the store is modelled on has programs with the same names.
    if [ -e "$bin/$name" ] && [ "$(readlink "$bin/$name")" != "$venv/bin/$name" ]; then
        echo "Warning: $bin/$name is another program, and was kept. Ours is $venv/bin/$name." >&2
    else
        ln -sf "$venv/bin/$name" "$bin/$name"
    fi
done
if [ -z "${PREFIX:-}" ] && [ "$(id -u)" = 0 ] && command -v sudo >/dev/null &&
    ! sudo -n sh -c "command -v kvtop" >/dev/null; then
    # On Debian sid and some other systems, sudo's secure_path lacks /usr/local/bin.
    ln -sf "$venv/bin/kvtop" /usr/bin/kvtop
fi
install -m 644 docs/kvtop.1 "$man"
install -D -m 644 -t "$share/kvtop/schemas" docs/schemas/*
"$bin/kvtop" completion bash >"$bash"
"$bin/kvtop" completion zsh >"$zsh"
"$bin/kvtop" completion fish >"$fish"
echo
echo "Installed in $bin: kvtop $store_commands"
echo "To remove them: make uninstall${PREFIX:+ PREFIX='$prefix'}"
case "$bin:$PATH:" in
/usr/local/bin:* | *":$bin:"*) ;;
*) echo "That directory is not in your PATH yet. Run: export PATH=\"$bin:\$PATH\"" ;;
esac
