#!/usr/bin/env bash
# The guest of scripts/test-encryption.sh. One machine has all roles, under the packaged units. It starts as a plain cluster, and the
# commands of the guide convert it.
set -Eeuo pipefail
trap 'echo "failed in line $LINENO: $BASH_COMMAND"; journalctl -n 40 --no-pager' ERR
export PATH=/usr/local/sbin:$PATH DFS_TEST_SMALL_SEGMENTS=1
cd "$TMPDIR"
page=/run/share/encryption.md
marker=a-secret-of-the-test

say() { printf '\n== %s s: %s\n' $SECONDS "$*"; }
# exits CODE TEXT COMMAND...: the command ends with this code, and its output contains the text.
exits() {
  local got code=0
  got=$("${@:3}" 2>&1) || code=$?
  [[ $code = "$1" && $got = *"$2"* ]] || { echo "${*:3}: expected exit $1 with '$2', got $code: $got"; return 1; }
}
says() { exits 0 "$@"; }
eventually() {
  for _ in $(seq 60); do "$@" >/dev/null 2>&1 && return; sleep 1; done
  "$@"
}

# guide HEADING [SED SCRIPT]: runs the commands of a section of the page.
guide() {
  say "$1"
  echo "## $1" >>sections
  awk -v heading="## $1" '
    /^## / { inside = $0 == heading }
    /^```/ { code = $0 == "```console"; next }
    inside && code { sub(/^[a-z]+[0-9]# /, ""); print }' $page |
    sed -E -e 's/^(.*) # repeat until (".*")$/eventually says \2 \1/' -e 's/ chunk1 / localhost /' -e "${2:-}" >commands
  test -s commands
  # shellcheck source=/dev/null
  . ./commands
}

# device NAME MIB: makes /dev/NAME from a file. udev must make the link, or systemd would not know the device.
device() {
  local image=${1##*/}.img loop
  truncate -s "$2M" "$image"
  loop=$(losetup --find)
  echo "KERNEL==\"${loop#/dev/}\", SYMLINK+=\"$1\"" >>/etc/udev/rules.d/10-test.rules
  udevadm control --reload
  losetup "$loop" "$image"
  eventually test -b "/dev/$1"
}

# These take a text, and files or directories.
holds() { grep -rqF "$@"; }
lacks() { exits 1 '' grep -rlF "$@"; }
write() { for _ in $(seq 3000); do echo "$marker-data-$1"; done >"/mnt/dfs/$marker-name-$1"; sync "/mnt/dfs/$marker-name-$1"; }
verify() { says 3000 grep -c "^$marker-data-$1$" "/mnt/dfs/$marker-name-$1"; }
alerts() { grep -m 1 '"alerts"' < <(curl -fsNk --max-time 20 -H "Authorization: Bearer $(dfs page --bearer 2>/dev/null)" https://localhost:9401/api/v1/events || true); }
is_mixed() { says 'Disks without encryption' alerts; }
is_uniform() { alerts >alerts.json && lacks 'Disks without encryption' alerts.json; }

say "installing a plain cluster"
mkdir -p lib /etc/dfs /etc/udev/rules.d /etc/systemd/system/dfs-master.service.d /usr/local/sbin /srv/dfs/disk{1,2} /var/tmp
mount --bind lib /var/lib
cp /run/share/bin/* /usr/bin/
for helper in mount.dfs umount.fuse.dfs umount.fuseblk.dfs; do ln -s /usr/bin/dfs-fuse /usr/sbin/$helper; done
cp /run/share/systemd/*.service /usr/lib/systemd/system/
cp /run/share/systemd/dfs-fstab-generator /usr/lib/systemd/system-generators/
cp /run/share/etc/master.toml /etc/dfs/
systemd-sysusers /run/share/systemd/*.sysusers
systemd-tmpfiles --create /run/share/systemd/*.tmpfiles
# Emulated AES is slow, and finalized chunks are the only ones that a disk cache takes.
printf '%s\n' '[Service]' Environment=DFS_TEST_SMALL_SEGMENTS=1 ExecStart= \
  'ExecStart=/usr/bin/dfs-master run --config /etc/dfs/master.toml --audit-log audit --close-after 1' >/etc/systemd/system/dfs-master.service.d/test.conf
for name in sdb sdc sdd sde; do device $name 400; done
device disk/by-partlabel/cache 64
device disk/by-partlabel/swap 16
mkfs.ext4 -q /dev/sdb
mkfs.ext4 -q /dev/sde
printf '%s\n' '/dev/sdb /srv/dfs/disk1 ext4 nofail 0 0' '/dev/sde /srv/dfs/disk2 ext4 nofail 0 0' >/etc/fstab
systemctl daemon-reload
mount -a
dfs setup master --replicas 1 --advertise localhost >/dev/null
dfs setup chunkserver
dfs setup client /mnt/dfs
write before
sync
holds $marker-data-before sd{b,e}.img
holds $marker-name-before sd{b,e}.img
says '0 of 3 disks' dfs status
is_uniform
exits 1 '/srv/dfs/disk1 is not encrypted' dfs setup chunkserver --require-encryption
exits 1 '/var/lib/dfs-master is not encrypted' dfs setup master --require-encryption

guide 'Make an encrypted volume'
guide 'Chunk servers' > >(tee disk1.log)
eventually says '1 of 3 disks' dfs status
eventually is_mixed
dfs status
guide 'Chunk servers' 's/disk1/disk2/g; s/sdb/sde/g'
eventually says '2 of 3 disks' dfs status
# The master is still plain.
is_mixed
dfs doctor >doctor.log || true
says 'data directory /var/lib/dfs-master: is not encrypted' cat doctor.log
guide Masters
eventually says '3 of 3 disks' dfs status
eventually is_uniform
guide Backups
says monday/security/ca.key tar -t < <(age --decrypt -i /backup/backup.key /var/tmp/monday.tar.age)
guide 'Disk caches and swap'
guide 'Refuse plain disks'
awk '/^## / { heading = $0 } /^```console/ { print heading }' $page | uniq | diff - <(uniq sections)

say "no raw device shows a name or data"
write after
verify before
eventually dfs warm /mnt/dfs
dfs backup --require-encryption /backup/tuesday
sync
# The markers are on each volume, so their absence below is due to the encryption.
holds $marker-data-after /srv/dfs
holds $marker-name-after /srv/dfs
holds $marker-data-before /var/cache/dfs
for dir in /var/lib/dfs-master/{log,audit} /backup; do eventually holds $marker-name-after "$dir"; done
lacks $marker ./*.img /var/tmp/monday.tar.age
dfs status
dfs doctor >doctor.log || true
grep encrypted doctor.log
for place in 'disk /srv/dfs/disk1' 'data directory /var/lib/dfs-master' 'disk cache /var/cache/dfs' 'swap /dev/dm-[0-9]*'; do
  grep -q "^ok *$place: is encrypted" doctor.log
done

say "the volumes open as at a boot, and with the recovery key"
umount /mnt/dfs
systemctl stop dfs-chunkserver@a dfs-master
systemctl stop systemd-cryptsetup@{disk1,disk2,master}
test ! -e /dev/mapper/disk1
exits 1 '' findmnt /var/lib/dfs-master
grep -oE '([a-z]{8}-){7}[a-z]{8}' disk1.log | tr -d '\n' | cryptsetup open --test-passphrase --key-file - /dev/sdb
systemctl start local-fs.target cryptsetup.target srv-dfs-disk{1,2}.mount 'var-lib-dfs\x2dmaster.mount' dfs-master dfs-chunkserver@a
mount /mnt/dfs
verify after

say "a plain replacement disk is refused"
device sdf 400
dfs server drain localhost --disk /srv/dfs/disk2 --wait
umount /srv/dfs/disk2
sed -i '\|/srv/dfs/disk2|d' /etc/fstab
systemctl daemon-reload
mkfs.ext4 -q /dev/sdf
mount /dev/sdf /srv/dfs/disk2
chown dfs-chunkserver /srv/dfs/disk2
exits 1 '/srv/dfs/disk2 is not encrypted' dfs setup chunkserver
systemctl reload dfs-chunkserver@a
eventually says '/srv/dfs/disk2 is not encrypted' journalctl -u dfs-chunkserver@a
[ "$(ls -A /srv/dfs/disk2)" = lost+found ]
umount /srv/dfs/disk2

say "btrfs on LVM on LUKS, as the unprivileged service sees it"
cryptsetup luksFormat --batch-mode --pbkdf pbkdf2 --pbkdf-force-iterations 1000 /dev/sdf /etc/cryptsetup-keys.d/disk2.key
cryptsetup open --key-file /etc/cryptsetup-keys.d/disk2.key /dev/sdf pv
vgcreate -q test /dev/mapper/pv
lvcreate -qy -l 100%FREE -n disk test
mkfs.btrfs -q /dev/test/disk
mount /dev/test/disk /srv/dfs/disk2
dfs setup chunkserver
eventually says '3 of 3 disks' dfs status
is_uniform
device sdg 200
btrfs device add /dev/sdg /srv/dfs/disk2
eventually says '2 of 3 disks' dfs status
eventually is_mixed

say "an fscrypt directory on a plain disk"
device sdh 64
mkfs.ext4 -q -O encrypt /dev/sdh
mount --mkdir /dev/sdh /srv/fscrypt
mkdir /srv/fscrypt/{plain,private}
echo password | e4crypt add_key -S 0x1234 /srv/fscrypt/private
exits 1 'is not encrypted' dfs backup --require-encryption /srv/fscrypt/plain/backup
dfs backup --require-encryption /srv/fscrypt/private/backup
umount /srv/fscrypt
lacks $marker sdh.img
say passed
