#!/bin/sh
# Prints the changelog's entry for a Git tag, such as v2.0.0.
#
# It exits with 2 if the tag is not the version of the code, or if the changelog has no entry for it.
set -eu
cd "$(dirname "$0")/.."
tag=${1:?usage: scripts/release-notes.sh TAG}
version=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' kvtop/__init__.py)

if [ "$tag" != "v$version" ]; then
    echo "The tag is $tag, but the version is $version. Change __version__ in kvtop/__init__.py." >&2
    exit 2
fi
notes=$(awk -v version="$version" '/^## / { is_entry = $2 == version; next } is_entry' CHANGELOG.md)
if [ -z "$notes" ]; then
    echo "CHANGELOG.md has no entry for $version. Add the heading \"## $version - DATE\"." >&2
    exit 2
fi
printf '%s\n' "$notes"
