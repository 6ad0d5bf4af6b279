#!/usr/bin/env bash
# Installs dray from the action's own checkout, with the dependency versions that it was tested with.
set -euo pipefail

source_dir=$(cd "$GITHUB_ACTION_PATH/../.." && pwd)
target=$(mktemp -d "$RUNNER_TEMP/dray.XXXXXX")

# Without the hashes, because pip would then require one for the checkout too.
sed -n '/^[a-z0-9]/s/ *\\$//p' "$source_dir/requirements.lock" >"$target/constraints.txt"
"$PYTHON" -I -m venv "$target/venv"
"$target/venv/bin/pip" install --quiet --disable-pip-version-check \
  --constraint "$target/constraints.txt" "$source_dir"

# Only the command goes on the PATH, so that later steps keep their own Python.
mkdir "$target/bin"
ln -s "$target/venv/bin/dray" "$target/bin/dray"
echo "$target/bin" >>"$GITHUB_PATH"
