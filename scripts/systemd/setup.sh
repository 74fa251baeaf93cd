# Sourced by test-systemd.sh: a new secure cluster from `dfs setup` with the packaged defaults, on machines that have had an earlier one.
# shellcheck shell=bash

# set_up HOST TOKEN_ROLE ARGUMENT...: runs `dfs setup` there with a token from the machine "master", as the manual does through ssh.
set_up() { on master dfs token create --role "$2" | on "$1" dfs setup "${@:3}" --token-file -; }

# is_idempotent HOST ARGUMENT...: a repeated `dfs setup` finds every step done, except its wait for the master.
is_idempotent() {
  on "$1" dfs --json setup "${@:2}" | jq -e '[.steps[] | select(.state != "found" and (.step | startswith("wait") | not))] == []' >/dev/null ||
    die "$1: a repeated \`dfs setup ${*:2}\` changed something"
}

# test_setup_alone: all roles on the machine "master".
test_setup_alone() {
  on master sh -ec 'rm -r /var/lib/dfs-master
    dpkg -i /packages/dfs-master_*.deb /packages/dfs-tools_*.deb >/dev/null
    dpkg -i /packages/dfs-chunkserver_*.deb /packages/dfs-client_*.deb >/dev/null
    dfs setup master --dry-run
    test ! -e /var/lib/dfs-master/cluster.json
    dfs setup master --replicas 1
    dfs setup chunkserver
    dfs setup client /mnt/dfs
    cp /etc/os-release /mnt/dfs/alone; sync /mnt/dfs/alone'
  is_idempotent master master
  is_idempotent master chunkserver
  is_idempotent master client /mnt/dfs
  reboot_machine master
  await master 60 "file after a reboot" cmp /etc/os-release /mnt/dfs/alone
  on master sh -ec 'echo "renew-after = \"2s\"" >>/etc/dfs/master.toml; touch -d "2 seconds" /etc/dfs/master.toml'
  [[ $(on master dfs setup master) == *"restart dfs-master"* ]] || die "an edited configuration was not applied"
}

# refuses_disk SERVER DISK CAUSE: `dfs setup` fails, and names the cause.
refuses_disk() {
  local said
  said=$(set_up "$1" chunkserver chunkserver --disk "$2" 2>&1) && die "$1 accepted the disk $2"
  [[ $said == *"$3"* ]] || die "$1: the refusal of $2 lacks its cause: $said"
}

# test_refused_disks SERVER: one disk that `dfs setup` refuses, and one that only the service does.
test_refused_disks() {
  refuses_disk "$1" /srv/dfs/disk1 "holds data of another cluster"
  on "$1" mount --mkdir -t tmpfs -o size=4m tmpfs /srv/dfs/small
  refuses_disk "$1" /srv/dfs/small "is too small"
  on "$1" sh -ec 'systemctl stop dfs-chunkserver@a; umount /srv/dfs/small; rm -r /srv/dfs/small /etc/dfs/chunkserver-a.toml'
}

# test_setup_others SERVER...: those chunk servers, and the machine "client".
test_setup_others() {
  local server
  for server; do
    # A new directory, because deleting the old chunks takes longer than the rest of this step.
    on "$server" sh -ec 'rm -r /var/lib/dfs-chunkserver /etc/dfs/chunkserver-a.toml
      dpkg -i /packages/dfs-chunkserver_*.deb /packages/dfs-tools_*.deb >/dev/null'
    [ "$server" != "$1" ] || test_refused_disks "$server"
    set_up "$server" chunkserver chunkserver --disk /srv/dfs/disk1/new
  done
  on client sh -ec 'rm -r /var/lib/dfs; sed -i "/ dfs /d" /etc/fstab; systemctl daemon-reload
    dpkg -i /packages/dfs-client_*.deb /packages/dfs-tools_*.deb >/dev/null'
  set_up client client client /mnt/dfs
  on client sh -ec 'cmp /etc/os-release /mnt/dfs/alone; cp /etc/os-release /mnt/dfs/; sync /mnt/dfs/os-release'
}

# test_boot_order: the client boots while the master is down, and mounts once that is up.
test_boot_order() {
  on master systemctl stop dfs-master
  on client umount -l /mnt/dfs
  reboot_machine client starting
  await client 30 "waiting mount" sh -c 'journalctl -b -u mnt-dfs.mount | grep "retrying for up to"'
  [ "$(on client systemctl show -P TimeoutUSec mnt-dfs.mount)" = infinity ] || die "systemd would give up the mount"
  on master systemctl start dfs-master
  await client 60 "mount" cmp /etc/os-release /mnt/dfs/os-release
  on client systemctl mask --quiet mnt-dfs.mount
  [ "$(on client systemctl show -P LoadState mnt-dfs.mount)" = masked ] || die "the generator overrides a masked unit"
  on client systemctl unmask --quiet mnt-dfs.mount
}
