#!/bin/sh
# Builds the sdist and the wheel into dist/, or into the directory given as the argument.
#
# The wheel is built from the sdist, so a file that the sdist lacks is missing from both. The wheel
# is then installed into a new environment and used from an empty directory, away from the checkout.
set -eu
cd "$(dirname "$0")/.."
dist=$(realpath -m "${1:-dist}")
python=$(scripts/find-python.sh)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
pip_install="-I -m pip install --quiet --disable-pip-version-check"

"$python" -I -m venv "$scratch/build"
# shellcheck disable=SC2086 # a list of arguments
"$scratch/build/bin/python" $pip_install 'build>=1.2,<2'
"$scratch/build/bin/python" -I -m build --outdir "$scratch/dist" . >/dev/null

"$python" -I -m venv "$scratch/use"
# shellcheck disable=SC2086 # a list of arguments
"$scratch/use/bin/python" $pip_install --only-binary :all: "$scratch"/dist/*.whl
mkdir "$scratch/empty"
(
    cd "$scratch/empty"
    PATH="$scratch/use/bin:$PATH"
    kvtop --version
    ls "$scratch/use/share/man/man1/kvtop.1" "$scratch"/use/share/kvtop/schemas/*.json >/dev/null
    kvtop --once --duration 3 --record cluster.kvtop >/dev/null
    kvtop report cluster.kvtop -o report.html
    printf 'main;work 3\n' | kvtop flame -o flamegraph.svg
)

mkdir -p "$dist"
cp "$scratch"/dist/* "$dist"
echo "Built and tested in $dist:"
ls "$scratch/dist"
