# Tests and builds the tag that `./dev.sh release VERSION` made, and drafts a release of its files.
name: release
on:
  push:
    tags: ["v[0-9]*"]
permissions: {}
jobs:
  test:
    uses: ./.github/workflows/test.yml
    permissions:
      contents: read
  release:
    needs: [test]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
          fetch-depth: 0 # with the tag
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: ./dev.sh release "${GITHUB_REF_NAME#v}"
      - run: ./dev.sh machines --contained --story quickstart --bundle dist/dray-*-linux-amd64.tar.zst
      - run: |
          flags=(--draft --verify-tag --title "dray ${GITHUB_REF_NAME#v}" --notes-file dist/NOTES.md)
          [[ $GITHUB_REF_NAME != *rc* ]] || flags+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" dist/dray* dist/SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
