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
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - name: Check the tag against the version and the changelog
        run: |
          mkdir release
          scripts/release-notes.sh "$GITHUB_REF_NAME" > release/notes.md
      - name: Install perf and allow profiling
        run: |
          sudo sysctl kernel.perf_event_paranoid=-1 kernel.kptr_restrict=0 kernel.yama.ptrace_scope=0
          sudo apt-get update -q
          sudo apt-get install -q -y linux-tools-common "linux-tools-$(uname -r)"
          sudo --preserve-env scripts/system-packages.sh runtimes
      # As root, because a skipped test fails here.
      - run: sudo --preserve-env env "PATH=$PATH" make test PYTHON="$pythonLocation/bin/python"
      - run: PYTHON="$pythonLocation/bin/python" scripts/build-dist.sh release/dist
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release

  portable:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    # The tarball gets this system's perf and libbpf.
    container: debian:12
    steps:
      - run: apt-get update -q && apt-get install -q -y --no-install-recommends ca-certificates gcc libbpf1 linux-perf make
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make portable
      - uses: actions/upload-artifact@v4
        with:
          name: portable
          path: dist

  # Only this job may write to the repository, and it runs none of the project's code.
  publish:
    needs: [build, portable]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - uses: actions/download-artifact@v4
        with:
          name: portable
          path: dist
      - name: Write the checksums
        run: |
          (cd dist && sha256sum -- *) > SHA256SUMS
          mv SHA256SUMS dist
      - name: Create the GitHub release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "kvtop $GITHUB_REF_NAME" --notes-file notes.md
