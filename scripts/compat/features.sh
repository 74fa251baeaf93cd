#!/usr/bin/env bash
# Stores the state that release 0.3.0 added, and verifies it by use: small files in packs, a snapshot and a schedule, trash,
# quotas, credentials and a gateway account. `verify` can run twice. Nothing here expires within 100 years.
# Usage: features.sh create|verify MOUNT NAME SECRETS
#   NAME is a new directory of the mount and a new account. SECRETS is a local directory for keys and credentials.
# It needs a secure cluster, an admin credential, and the variables of `dfs dev env`. It does not use lib.sh, because
# test-systemd-group.sh runs it in a container.
set -Eeuo pipefail
trap 'echo "${0##*/}: line $LINENO failed: $BASH_COMMAND" >&2' ERR
export LC_ALL=C
name=$3 dir=$2/$3 secrets=$4/$3
password=throw-away-test-password
uid=$((20000 + $(cksum <<<"$name" | cut -d ' ' -f 1) % 10000))
# Around the block size and the largest packed replica.
sizes=(1 4096 4097 65535 65536 65537)

die() { echo "${0##*/}: $name: $*" >&2; exit 1; }
content() { head -c "$1" < <(printf '%63s\n' {1..1100}); }
# equal DESCRIPTION EXPECTED ACTUAL
equal() { [ "$2" = "$3" ] || die "$1: expected '$2', got '$3'"; }
# refused MESSAGE COMMAND...
refused() {
  local output
  if output=$("${@:2}" 2>&1); then die "'${*:2}' succeeded"; fi
  [[ $output = *"$1"* ]] || die "'${*:2}' failed without '$1': $output"
}
as_account() { setpriv --reuid $uid --regid $uid --clear-groups "$@"; }
http() { curl -fsSL --noproxy '*' --max-time 60 "$@"; }
key() { jq -r '"\(.access_key_id):\(.secret_access_key)"' "$secrets/key.json"; }
s3() { http --aws-sigv4 aws:amz:us-east-1:s3 -u "$(key)" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$1" "${@:2}"; }
webhdfs() { http -u "$(key)" "${DFS_WEBHDFS_URL/#webhdfs/http}/webhdfs/v1/$1" "${@:2}"; }
log_in() { http -H "Origin: $DFS_WEB_URL" --json "{\"name\": \"$name\", \"password\": \"$1\"}" "$DFS_WEB_URL/api/session"; }

# join_as LABEL TOKEN_OPTION...
join_as() {
  dfs token create --name "$name-$1" "${@:2}" | dfs join --token-file - --credential "$secrets/$1.credential"
}

create() {
  local size round
  mkdir -p "$dir"/{packed,snapshotted,trash,few-bytes,few-inodes,exported} "$secrets"
  for size in "${sizes[@]}"; do content "$size" >"$dir/packed/$size"; done

  seq 1000 | tee "$dir/snapshotted/removed" >"$dir/snapshotted/changed"
  dfs snapshot create "$dir/snapshotted" manual
  rm "$dir/snapshotted/removed"
  echo 1001 >>"$dir/snapshotted/changed"
  dfs snapshot schedule "$dir/packed" --hourly 2 --daily 3 --weekly 4

  dfs trash set "$dir/trash" --keep 36525d
  for round in 1 2; do
    mkdir "$dir/trash/tree$round"
    seq 2000 >"$dir/trash/tree$round/file"
    rm -r "$dir/trash/tree$round"
    echo earlier >"$dir/trash/version$round"
    echo later >"$dir/trash/version$round"
  done

  dfs quota set "$dir/few-bytes" --bytes 1M
  dfs quota set "$dir/few-inodes" --inodes 1
  touch "$dir/few-inodes/only"

  echo exported >"$dir/exported/file"
  join_as reader --role client --path "/$name/exported" --ro
  join_as monitor --role monitor
  join_as revoked --role monitor
  dfs credential revoke "$name-revoked"

  dfs user add "$name" --uid $uid --root "/$name/home" --password-stdin <<<"$password"
  dfs --json key create "$name" >"$secrets/key.json"
  # Gateways cache accounts for a second.
  sleep 1
  s3 bucket -X PUT
  s3 bucket/object -X PUT --data-binary 'stored by S3' -H 'Content-Type: text/x-compat' -H 'x-amz-meta-colour: blue'
  webhdfs 'hadoop?op=CREATE' -X PUT --data-binary 'stored by WebHDFS'
  dfs quota set --user $uid --inodes 4
  sync -f "$dir"
}

verify_files() {
  local size
  for size in "${sizes[@]}"; do content "$size" | cmp - "$dir/packed/$size"; done
  seq 1000 | cmp - "$dir/snapshotted/.snapshots/manual/removed"
  seq 1000 | cmp - "$dir/snapshotted/.snapshots/manual/changed"
  seq 1001 | cmp - "$dir/snapshotted/changed"
  equal "snapshot schedule" '[2,3,4]' "$(dfs --json snapshot list "$dir/packed" | jq -c '[.. | objects | select(.hourly) | .hourly, .daily, .weekly]')"
}

verify_trash() {
  local round=1
  [ ! -e "$dir/trash/tree1" ] || round=2
  dfs trash restore "$dir/trash/tree$round"
  seq 2000 | cmp - "$dir/trash/tree$round/file"
  dfs trash restore "$dir/trash/version$round" --to "$dir/trash/restored$round"
  equal "earlier version" earlier "$(<"$dir/trash/restored$round")"
}

verify_quotas() {
  refused 'Disk quota exceeded' dd if=/dev/zero of="$dir/few-bytes/large" bs=1M count=4 conv=fsync
  rm "$dir/few-bytes/large"
  refused 'Disk quota exceeded' touch "$dir/few-inodes/second"
  refused 'Disk quota exceeded' as_account touch "$dir/home/fifth"
}

verify_credentials() {
  dfs --credential "$secrets/monitor.credential" status >/dev/null
  refused 'lacks the right' dfs --credential "$secrets/monitor.credential" token create --role admin
  refused 'was revoked' dfs --credential "$secrets/revoked.credential" status
  refused 'requires a credential' dfs --credential none status
  export_mount=$(mktemp -d)
  dfs-fuse --master "$DFS_MASTER" "$export_mount" -o "credential=$secrets/reader.credential"
  trap 'umount -l "$export_mount"; rmdir "$export_mount"' EXIT
  equal "exported file" exported "$(<"$export_mount/file")"
  refused 'Read-only file system' touch "$export_mount/new"
}

verify_gateway() {
  local headers header
  equal "S3 object" 'stored by S3' "$(s3 bucket/object)"
  headers=$(s3 bucket/object --head)
  for header in 'content-type: text/x-compat' 'x-amz-meta-colour: blue' "etag: \"$(printf 'stored by S3' | md5sum | cut -c -32)\""; do
    [[ $headers = *"$header"* ]] || die "the S3 object lost '$header': $headers"
  done
  equal "WebHDFS file" 'stored by WebHDFS' "$(webhdfs 'hadoop?op=OPEN')"
  log_in "$password" >/dev/null
  refused 403 log_in wrong-password
}

verify() {
  verify_files
  verify_trash
  verify_quotas
  verify_credentials
  verify_gateway
  echo "$name: packed files, snapshot, trash, quotas, credentials and gateway account work"
}

case $1 in
  create) create >/dev/null ;;
  verify) verify ;;
  *) die "usage: features.sh create|verify MOUNT NAME SECRETS" ;;
esac
