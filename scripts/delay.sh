#!/usr/bin/env bash
# Adds delay to a test network, with delay.c. As root.
# Usage: scripts/delay.sh ROUND_TRIP_MS COMMAND...        runs COMMAND in a new network namespace whose loopback has that round trip
#        scripts/delay.sh ROUND_TRIP_MS --device DEVICE   delays the IPv4 packets that arrive on DEVICE by half of it, until killed.
#                                                         Prints "ready" first. Use it only in a namespace made for the test.
#        scripts/delay.sh --prepare                       only installs and builds what the others need
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
relay=$tools/delay

prepare() {
  need_packages gcc libc6-dev iproute2 iputils-ping procps
  [ -c /dev/net/tun ] || die "/dev/net/tun is missing: load the tun module, or give the container the device"
  [ ! "$relay" -nt "$root/scripts/delay.c" ] || return 0
  mkdir -p "$tools"
  # Several tests may build it at once.
  gcc -O2 -Wall -o "$relay.$$" "$root/scripts/delay.c"
  mv "$relay.$$" "$relay"
}

# delay_device DEVICE
delay_device() {
  local priority=(chrt --fifo 1)
  [ ! -d /proc/sys/net/ipv6 ] || sysctl -q net.ipv6.conf.all.disable_ipv6=1
  ip tuntap add delay mode tun vnet_hdr
  sysctl -q net.ipv4.conf.{all,delay}.rp_filter=0 net.ipv4.conf.delay.{accept_local,route_localnet}=1
  ip link set lo mtu 65000
  ip link set delay mtu 65000 txqueuelen 10000 up
  tc qdisc add dev "$1" clsact
  tc filter add dev "$1" ingress protocol ip u32 match u32 0 0 action mirred egress redirect dev delay
  # Real-time priority keeps the delay constant while the processors are busy. A container may refuse it.
  "${priority[@]}" true 2>/dev/null || priority=()
  exec "${priority[@]}" "$relay" delay $((round_trip_ms * 500))
}

# delay_command COMMAND...
delay_command() {
  local fastest_ms
  [ "${DELAY_NAMESPACE_OF:-}" = $$ ] || DELAY_NAMESPACE_OF=$$ exec unshare --net "$0" "$round_trip_ms" "$@"
  ip link set lo up
  # The relay ends with this process, which becomes COMMAND. It must outlive a Ctrl-C, because COMMAND's cleanup needs the network.
  read -r _ < <(exec setsid setpriv --pdeathsig KILL "$0" "$round_trip_ms" --device lo) || die "the delay did not start"
  fastest_ms=$(ping -n -q -c 3 -i 0.01 -w 5 127.0.0.1 | sed -n 's/^rtt.* = \([0-9]*\).*/\1/p')
  [ "${fastest_ms:-0}" -ge "$round_trip_ms" ] || die "the loopback device does not have a round trip of $round_trip_ms ms"
  exec "$@"
}

if [ "$*" = --prepare ]; then
  prepare
  exit
fi
[[ $# -ge 2 && $1 =~ ^[1-9][0-9]*$ ]] || die "usage: scripts/delay.sh ROUND_TRIP_MS COMMAND..."
round_trip_ms=$1
prepare
if [ "$2" = --device ]; then delay_device "$3"; else delay_command "${@:2}"; fi
