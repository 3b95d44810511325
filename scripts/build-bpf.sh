#!/bin/sh
# Compiles the BPF program. Users get the compiled object with kvtop.
#
#   scripts/build-bpf.sh [OUTPUT]     needs Debian's clang, llvm and libbpf-dev
#
# The object records the hash of its source and its compiler, so that a test can tell if it is stale.
set -eu
output=$(realpath "${1:-$(dirname "$0")/../kvtop/collectors/bpf/tracer.bpf.o}")
cd "$(dirname "$0")/../kvtop/collectors/bpf"
for tool in clang llvm-objcopy; do
    command -v $tool >/dev/null || { echo "$tool is missing: install clang, llvm and libbpf-dev." >&2; exit 2; }
done
scratch=$(mktemp -d)
trap 'rm -r "$scratch"' EXIT
clang -target bpf -D__x86_64__ -I/usr/include/x86_64-linux-gnu -O2 -g -Wall -Werror \
    -fdebug-compilation-dir=. -c tracer.bpf.c -o "$scratch/object"
{ cat tracer.bpf.c ./*.h | sha256sum; clang --version | head -n 1; } >"$scratch/origin"
llvm-objcopy --strip-debug --add-section .kvtop.origin="$scratch/origin" "$scratch/object" "$output"
