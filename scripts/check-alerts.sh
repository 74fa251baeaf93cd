#!/usr/bin/env bash
# Evaluates the Prometheus rules against the scenarios in packaging/prometheus/dfs.rules.test.yml, and parses the
# dashboard's queries.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
set -o pipefail
need_packages jq
need_promtool
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

say "alert rules"
"$promtool" test rules "$root/packaging/prometheus/dfs.rules.test.yml"
say "dashboard queries"
jq '{groups: [{name: "dashboard", rules: [.panels[].targets[]?.expr | sub("\\$__rate_interval"; "1m"; "g")]
  | to_entries | map({record: "query\(.key)", expr: .value})}]}' "$root/packaging/grafana/dfs.json" >"$work/dashboard.yml"
"$promtool" check rules "$work/dashboard.yml"
