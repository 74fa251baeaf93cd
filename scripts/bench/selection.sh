# Validates what bench.sh is asked to measure. Source it after lib.sh.
# shellcheck shell=bash

# check_words KIND KNOWN WORD...: fails unless each word is in the list KNOWN.
check_words() {
  local word
  [ $# -gt 2 ] || die "name at least one $1. Known: $2"
  for word in "${@:3}"; do [[ " $2 " = *" $word "* ]] || die "unknown $1 \"$word\". Known: $2"; done
}

check_workloads() {
  local groups
  read -ra groups <<<"${WORKLOADS:-}"
  [ -z "${WORKLOADS:-}" ] || check_words workload "stream random files cached tree" "${groups[@]}"
}

# select_runs PEER...: sets the arrays $systems and $delays.
select_runs() {
  check_words peer "moosefs seaweedfs" "$@"
  systems=("$@" dfs-tcp)
  [[ " $* " != *" moosefs "* ]] || systems=(moosefs-syncing "${systems[@]}" dfs-unix passthrough)
  [ -z "${SYSTEMS:-}" ] || read -ra systems <<<"$SYSTEMS"
  check_words system "moosefs-syncing moosefs seaweedfs dfs-tcp dfs-unix passthrough" "${systems[@]}"
  is_selected dfs-tcp || die "SYSTEMS must include dfs-tcp, on which the ratios are based"
  is_selected moosefs || is_selected seaweedfs || die "SYSTEMS must include moosefs or seaweedfs"
  select_delays 0
}

# select_delays DEFAULT: sets the array $delays, and validates ROUNDS.
select_delays() {
  local delay
  read -ra delays <<<"${DELAYS:-$1}"
  for delay in "${delays[@]}"; do
    [[ $delay =~ ^(0|[1-9][0-9]{0,2})$ ]] || die "DELAYS must be whole milliseconds below 1000, not \"$delay\""
  done
  [[ ${ROUNDS:-1} =~ ^[1-9][0-9]*$ ]] || die "ROUNDS must be a positive number, not \"$ROUNDS\""
}

is_selected() { [[ " ${systems[*]} " = *" $1 "* ]]; }

# is_due SYSTEM DELAY ROUND
is_due() {
  case $1 in
    # No ratio depends on it, and it takes the longest.
    moosefs-syncing) [ "$3" = 1 ] ;;
    # These use no network.
    dfs-unix | passthrough) [ "$2" = 0 ] ;;
  esac
}

# describe_run INPUT: prints the machine, the versions and the settings.
describe_run() {
  local name
  echo "- Machine: $(nproc) cores, $(sed -n 's/^model name\s*: //p' /proc/cpuinfo | head -n 1), Linux $(uname -r | cut -d- -f1), $(date -u +%F)."
  printf -- '- Versions: dfs %s' "$("${bin:?}/dfs" --version 2>/dev/null | awk '{ print $2 } END { if (!NR) print "not built" }')"
  [[ ${systems[*]} != *moosefs* ]] || printf ', MooseFS %s' "$(dpkg-query -W -f='${Version}' moosefs-master)"
  ! is_selected cephfs || printf ', CephFS %s' "$(dpkg-query -W -f='${Version}' ceph-mds)"
  ! is_selected seaweedfs || printf ', SeaweedFS %s' "$(weed version 2>/dev/null | awk 'NR == 1 { print $3 }')"
  printf '.\n- Settings: %s' "$1"
  for name in ROUNDS SCALE SIZE RUNTIME FILES WRITE_S SLACK_MS DELAYS SYSTEMS WORKLOADS THREADS; do
    [ -z "${!name:-}" ] || printf ", \`%s=\"%s\"\`" "$name" "${!name}"
  done
  echo .
}
