#!/usr/bin/env bash
# Lints the Python, JavaScript, TypeScript, Go and shell files. Those in exempt.txt are older than this check.
# Never add a file to that list.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=$PWD/tests/lint

lint_python() { "$tools/.venv/bin/ruff" check --quiet --no-cache --config "$tools/ruff.toml" "$@"; }
lint_script() { "$tools/node_modules/.bin/biome" lint --error-on-warnings "$@"; }
lint_shell() { shellcheck "$@"; }
# Go vets whole packages.
lint_go() {
  local folder
  dirname "$@" | sort -u | while read -r folder; do go -C "$folder" vet . || exit; done
}

# Runs each linter on its share of the files in the standard input.
lint() {
  local all files rule status=0
  all=$(cat)
  for rule in 'lint_python py' 'lint_script m?js|tsx?' 'lint_shell sh' 'lint_go go'; do
    mapfile -t files < <(grep -E "\.(${rule#* })$" <<<"$all")
    if ((${#files[@]})); then "${rule% *}" "${files[@]}" || status=1; fi
  done
  return "$status"
}

# Fails unless a new file with this name and text gets this complaint.
plant() {
  printf '%s\n' "$2" >"$planted/$1"
  local output
  if output=$(cd "$planted" && lint <<<"$1" 2>&1) || [[ $output != *"$3"* ]]; then
    printf 'error: no linter has found the fault in %s:\n%s\n' "$1" "$output" >&2
    exit 1
  fi
}

planted=$(mktemp -d)
trap 'rm -rf "$planted"' EXIT
printf 'module planted\n\ngo 1.21\n' >"$planted/go.mod"
plant a.py 'import os' F401
plant a.mjs 'debugger;' noDebugger
plant a.sh $'#!/bin/sh\nrm $1' SC2086
plant a.go $'package a\nfunc f(a int) { a = a }' self-assignment

git ls-files --cached --others --exclude-standard | grep -vxFf "$tools/exempt.txt" | lint
