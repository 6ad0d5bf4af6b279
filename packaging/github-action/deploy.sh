#!/usr/bin/env bash
# Runs `dray up` with the action's inputs. Each value becomes one `--flag=value` argument.
set -euo pipefail

fail() {
  echo "::error::$1"
  exit 2
}

# A misspelled `dry-run` must not deploy.
is_true() {
  case $2 in
    true) return 0 ;;
    false) return 1 ;;
    *) fail "the input $1 must be true or false" ;;
  esac
}

add_each_line() {
  local line
  while read -r line; do
    if [[ -n $line ]]; then arguments+=("$1=$line"); fi
  done <<<"$2"
}

if is_true install-only "$INPUT_INSTALL_ONLY"; then exit 0; fi

export DRAY_DEPLOY_KEY=${INPUT_KEY:-${DRAY_DEPLOY_KEY:-}} DRAY_HOST=${INPUT_HOST:-${DRAY_HOST:-}}
# Otherwise a self-hosted runner would fall back to its own saved login.
[[ -n $DRAY_DEPLOY_KEY ]] || fail "the input key is empty; create one with: dray deploy-key add USER"

arguments=("--timeout=$INPUT_TIMEOUT")
add_each_line --file "$INPUT_FILES"
add_each_line --env-file "$INPUT_ENV_FILES"
if [[ -n $INPUT_PROJECT ]]; then arguments+=("--project-name=$INPUT_PROJECT"); fi
if is_true build "$INPUT_BUILD"; then arguments+=(--build); fi
if is_true dry-run "$INPUT_DRY_RUN"; then arguments+=(--dry-run); fi

# The output quotes containers' logs, in which the runner must not look for workflow commands.
marker=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
echo "::stop-commands::$marker"
status=0
dray up "${arguments[@]}" 2>&1 || status=$?
printf '\n::%s::\n' "$marker"
echo "exit-status=$status" >>"$GITHUB_OUTPUT"
exit "$status"
