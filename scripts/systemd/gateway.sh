# Sourced by test-systemd.sh: the gateway's package on a machine of a running secure cluster that renews keys every 2 s.
# shellcheck shell=bash

# test_gateway HOST MASTER_HOST
test_gateway() {
  local host=$1 issuer=$2 credential=/var/lib/dfs-gateway/client.credential before left
  on "$host" sh -ec 'dpkg -i /packages/dfs-gateway_*.deb /packages/dfs-tools_*.deb >/dev/null'
  on "$issuer" dfs token create --role client | on "$host" dfs join --token-file - --name gateway --credential $credential
  on "$host" sed -i "s/^master = .*/master = \"$issuer\"/" /etc/dfs/gateway.toml
  before=$(on "$host" cksum $credential)
  on "$host" systemctl enable --now --quiet dfs-gateway
  await "$host" 20 "renewal by the gateway" sh -c "[ \"\$(cksum $credential)\" != '$before' ]"
  on "$host" dfs --credential $credential user add alice --uid 1000

  before=$(on "$host" systemctl show -P MainPID dfs-gateway)
  on "$host" sh -ec 'dpkg -i /packages/upgrade/dfs-gateway_*.deb >/dev/null'
  await "$host" 30 "restart of the gateway" sh -c \
    "[ \"\$(systemctl show -P MainPID dfs-gateway)\" != $before ] && systemctl is-active dfs-gateway"

  on "$host" dpkg --purge dfs-gateway >/dev/null
  left=$(on "$host" sh -c 'find /usr /etc -name "*dfs-gateway*" -o -name gateway.toml; pgrep -x dfs-gateway || true')
  [ -z "$left" ] || die "$host: left by the purge of the gateway: $left"
  on "$host" test -e $credential || die "the purge deleted the gateway's credential"
}
