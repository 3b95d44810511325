name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Check the tag against the version and the changelog
        run: |
          mkdir release
          scripts/release-notes.sh "$GITHUB_REF_NAME" > release/notes.md
      - name: Install perf and allow profiling
        run: |
          sudo sysctl kernel.perf_event_paranoid=-1 kernel.kptr_restrict=0 kernel.yama.ptrace_scope=0
          sudo apt-get update -q
          sudo apt-get install -q -y linux-tools-common "linux-tools-$(uname -r)"
          sudo --preserve-env scripts/system-packages.sh test-all
      # As root, because a skipped test fails here.
      - run: sudo --preserve-env env "PATH=$PATH" "PYTHON=$pythonLocation/bin/python" .ci/run
      - run: PYTHON="$pythonLocation/bin/python" scripts/build-dist.sh release/dist
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: release

  portable:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    # The tarball gets this system's perf and libbpf.
    container: debian:12
    steps:
      # The upgrade is for the libraries that perf takes from the image, such as glibc.
      - run: |
          apt-get update -q
          apt-get upgrade -q -y
          apt-get install -q -y --no-install-recommends ca-certificates gcc libbpf1 linux-perf
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: scripts/build-portable.sh
      - uses: actions/upload-artifact@v7
        with:
          name: portable
          path: dist

  # Not in a container, which may not use perf, BPF or tracefs. It also shows that the tarball works
  # on another distribution than the one that built it.
  test-portable:
    needs: portable
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v8
        with:
          name: portable
          path: dist
      - run: make .venv/test.stamp PYTHON="$pythonLocation/bin/python"
      - name: Test the tarball that is published
        run: |
          tarball=$(realpath dist/*.tar.gz)
          sudo env "KVTOP_TEST_TARBALL=$tarball" .venv/bin/python -m pytest --strict-skips -m release tests/test_portable.py

  # The packages and the tarball have the committed objects, which nobody can review.
  bpf:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    # Only this system's clang gives the same bytes.
    container: debian:12
    steps:
      - run: |
          apt-get update -q
          apt-get install -q -y --no-install-recommends ca-certificates clang libbpf-dev llvm
      - uses: actions/checkout@v7
      - name: Compare the BPF objects with a rebuild
        run: |
          rebuilt=$(mktemp -d)
          scripts/build-bpf.sh "$rebuilt"
          (cd "$rebuilt" && sha256sum -- *.o) > "$rebuilt/sums"
          (cd kvtop/collectors/bpf && sha256sum -- *.o) | diff "$rebuilt/sums" -

  # Only this job may write to the repository and sign, and it runs none of the project's code.
  publish:
    needs: [build, portable, test-portable, bpf]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - uses: actions/download-artifact@v8
        with:
          name: portable
          path: dist
      - name: Write the checksums
        run: |
          (cd dist && sha256sum -- *) > SHA256SUMS
          mv SHA256SUMS dist
      - name: Attest the files
        uses: actions/attest-build-provenance@v4
        with:
          subject-path: dist/*
      - name: Create the GitHub release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "kvtop $GITHUB_REF_NAME" --notes-file notes.md
