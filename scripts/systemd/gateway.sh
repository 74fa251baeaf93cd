# Sourced by test-systemd.sh: the gateway's package on a machine of a running secure cluster that renews keys every 2 s.
# shellcheck shell=bash

# test_gateway HOST
test_gateway() {
  local host=$1 credential=/var/lib/dfs-gateway/client.credential before left
  on "$host" sh -ec 'dpkg -i /packages/dfs-gateway_*.deb /packages/dfs-tools_*.deb >/dev/null'
  set_up "$host" client gateway --name gateway
  is_idempotent "$host" gateway
  before=$(on "$host" cksum $credential)
  await "$host" 20 "renewal by the gateway" sh -c "[ \"\$(cksum $credential)\" != '$before' ]"
  on "$host" dfs user create alice --uid 1000

  before=$(on "$host" systemctl show -P MainPID dfs-gateway)
  on "$host" sh -ec 'dpkg -i /packages/upgrade/dfs-gateway_*.deb >/dev/null'
  await "$host" 30 "restart of the gateway" sh -c \
    "[ \"\$(systemctl show -P MainPID dfs-gateway)\" != $before ] && systemctl is-active dfs-gateway"

  on "$host" dpkg --purge dfs-gateway >/dev/null
  left=$(on "$host" sh -c 'find /usr /etc -name "*dfs-gateway*" -o -name gateway.toml; pgrep -x dfs-gateway || true')
  [ -z "$left" ] || die "$host: left by the purge of the gateway: $left"
  on "$host" test -e $credential || die "the purge deleted the gateway's credential"
}
