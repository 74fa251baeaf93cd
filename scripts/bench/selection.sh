# Validates what a benchmark is asked to measure. Source it after lib.sh.
# shellcheck shell=bash

# check_words KIND KNOWN WORD...: fails unless each word is in the list KNOWN.
check_words() {
  local word
  [ $# -gt 2 ] || die "name at least one $1. Known: $2"
  for word in "${@:3}"; do [[ " $2 " = *" $word "* ]] || die "unknown $1 \"$word\". Known: $2"; done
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

is_selected() { [[ " ${systems[*]:?} " = *" $1 "* ]]; }

# describe_run INPUT: prints the machine, the versions and the settings.
describe_run() {
  local name
  echo "- Machine: $(nproc) cores, $(sed -n 's/^model name\s*: //p' /proc/cpuinfo | head -n 1), Linux $(uname -r | cut -d- -f1), $(date -u +%F)."
  printf -- '- Versions: dfs %s' "$("${bin:?}/dfs" --version 2>/dev/null | awk '{ print $2 } END { if (!NR) print "not built" }')"
  [[ ${systems[*]} != *moosefs* ]] || printf ', MooseFS %s' "$(dpkg-query -W -f='${Version}' moosefs-master)"
  ! is_selected cephfs || printf ', CephFS %s' "$(dpkg-query -W -f='${Version}' ceph-mds)"
  ! is_selected glusterfs || printf ', GlusterFS %s' "$(dpkg-query -W -f='${Version}' glusterfs-server)"
  ! is_selected seaweedfs || printf ', SeaweedFS %s' "$(weed version 2>/dev/null | awk 'NR == 1 { print $3 }')"
  printf '.\n- Settings: %s' "$1"
  for name in ROUNDS SCALE FILES WRITE_S LIMIT_S SLACK_MS DELAYS SYSTEMS WORKLOADS ROWS THREADS; do
    [ -z "${!name:-}" ] || printf ", \`%s=\"%s\"\`" "$name" "${!name}"
  done
  echo .
}
