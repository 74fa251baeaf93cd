#!/usr/bin/env bash
# Runs shellcheck, ruff and eslint, and also mypy and tsc in tests/applications, tests/python and outside test directories. Installs them on first use.
# Usage: scripts/lint.sh [FILE...]     Default: every file of the repository that is not in scripts/lint/exempt.txt.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
python_packages=(ruff==0.17.8 mypy==2.5.0)
node_packages=(eslint@10.17.0 @eslint/js@10.0.1 globals@17.16.0 typescript@7.1.2 @types/node@26.6.13)
venv=$root/target/tools/python
node=$root/target/tools/node
failed=()

# check TOOL ARGUMENT...: notes a failure and continues, so that one run shows all findings.
check() { "$@" || failed+=("${1##*/}"); }
typed_sources() { printf '%s\n' "$@" | sed -E -e '\,(^|/)tests/(applications|python)/,b' -e '\,(^|/)tests/,d'; }

lint_shell() {
  need_packages shellcheck
  check shellcheck --external-sources --source-path="$root" --source-path=SCRIPTDIR "$@"
}

lint_python() {
  local sources file
  if ! grep -qsxF "${python_packages[*]}" "$venv/installed"; then
    need_packages python3-venv
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check "${python_packages[@]}"
    echo "${python_packages[*]}" >"$venv/installed"
  fi
  check "$venv/bin/ruff" check --quiet --no-cache "$@"
  mapfile -t sources < <(typed_sources "$@")
  # One at a time: scripts in different directories may have the same module name.
  for file in "${sources[@]}"; do
    MYPYPATH=$root/tests/python check "$venv/bin/mypy" --strict --follow-imports=silent --no-error-summary --cache-dir "$venv/cache" "$file"
  done
}

lint_javascript() {
  local sources
  # Debian's package is too old.
  [ "$(node --print 'parseInt(process.versions.node)' 2>/dev/null || echo 0)" -ge 26 ] || die "the JavaScript linters need Node.js 26 or later"
  if ! grep -qsxF "${node_packages[*]}" "$node/installed"; then
    npm install --loglevel=error --no-audit --no-fund --ignore-scripts --prefix "$node" "${node_packages[@]}"
    echo "${node_packages[*]}" >"$node/installed"
  fi
  # Both tools look for packages in the parent directories of a file, so check copies.
  copies=$(mktemp -d "$node/sources.XXXXXX")
  trap 'rm -rf "$copies"' EXIT
  tar -c "$@" | tar -xv -C "$copies" >"$copies/.files"
  cp "$root/scripts/lint/eslint.config.mjs" "$copies/"
  cd "$copies"
  mapfile -t sources <.files
  check "$node/node_modules/.bin/eslint" --max-warnings 0 "${sources[@]}"
  mapfile -t sources < <(typed_sources "${sources[@]}")
  [ ${#sources[@]} = 0 ] ||
    check "$node/node_modules/.bin/tsc" --noEmit --allowJs --checkJs --strict --skipLibCheck --module nodenext "${sources[@]}"
}

files=("$@")
if [ $# = 0 ]; then
  cd "$root"
  listed=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard |
    grep -vxF -f scripts/lint/exempt.txt -f <(git ls-files --deleted))
  mapfile -t files <<<"$listed"
fi
shell=() python=() javascript=()
for file in "${files[@]}"; do
  [ -f "$file" ] || die "$file is not a file"
  read -r -n 100 first_line <"$file" || true
  if [[ $file =~ \.(ba)?sh$ || $first_line =~ ^#!.*[/\ ](ba|da)?sh($|\ ) ]]; then
    shell+=("$file")
  elif [[ $file = *.py || $first_line =~ ^#!\ ?/.*python ]]; then
    python+=("$file")
  elif [[ $file =~ \.[cm]?js$ || $first_line =~ ^#!\ ?/.*node ]]; then
    javascript+=("$file")
  fi
done
[ ${#shell[@]} = 0 ] || lint_shell "${shell[@]}"
[ ${#python[@]} = 0 ] || lint_python "${python[@]}"
[ ${#javascript[@]} = 0 ] || lint_javascript "${javascript[@]}"
[ ${#failed[@]} = 0 ] || die "findings from: ${failed[*]}"
echo "checked ${#shell[@]} shell, ${#python[@]} Python and ${#javascript[@]} JavaScript files"
