#!/usr/bin/env bash
# Operates an open and a secure cluster with the documented commands of release 0.5.0, and checks each exit code. It also lists the flags,
# config keys, JSON keys, routes and metrics that it sees: every recorded line must still be there, and new lines are allowed.
# Usage: scripts/compat/commands.sh check|record FIXTURE_DIR     Record with DFS_BIN set to the release's programs.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
set -Eo pipefail
trap 'echo "${0##*/}: line $LINENO failed: $BASH_COMMAND" >&2' ERR
[[ $# = 2 && $1 =~ ^(check|record)$ ]] || die "usage: scripts/compat/commands.sh check|record FIXTURE_DIR"
recorded=$(realpath "$2")/interface.txt
need_packages curl fuse3 jq
export LC_ALL=C PATH=$bin:$PATH

# expect CODES COMMAND...: checks the exit code against a regular expression, and leaves the output in ./out.
expect() {
  local code=0
  timeout 120 "${@:2}" >out 2>err </dev/null || code=$?
  [[ $code =~ ^($1)$ ]] || die "'${*:2}' exited with $code instead of $1: $(cat out err)"
}
# note PREFIX: adds the lines of standard input to the observed interface.
note() { awk -v prefix="$1" '{ print prefix, $0 }' >>observed; }
# Nested keys depend on the cluster's state; the Rust test of serialized names pins them.
json_keys() { jq -r 'if type == "object" then keys[] else "(\(type))" end' out; }
# report COMMAND [ARGUMENT...]: runs a dfs command with --json and notes its keys.
report() {
  local words
  read -ra words <<<"$1"
  expect 0 dfs --json "${words[@]}" "${@:2}"
  json_keys | note "json dfs $1:"
}

# flags PROGRAM [SUBCOMMAND...]. A renamed flag or subcommand passes if its old name is a visible alias.
flags() {
  local help subcommand
  help=$("$@" -h)
  sed -n '/^Options:/,$p' <<<"$help" | grep -oP '^ {2,6}(-\w, )?-[-\w]+|\[alias(es)?: [^]]*' | grep -oP -- '-[-\w]+' | note "flag $*:"
  sed -nE '/^[A-Za-z -]*[Cc]ommands:/,/^$/p' <<<"$help" | { grep -oP '^  \K[a-z-]+|\[alias: \K[a-z-]+' || true; } | while read -r subcommand; do
    [ "$subcommand" = help ] || flags "$@" "$subcommand"
  done
}

# config PROGRAM...: loads the TOML on standard input and notes the values that take effect. Nothing is started.
config() {
  cat >config.toml
  printf '%s\n' 'admin = "127.0.0.1:0"' 'admin-port-file = "admin"' 'log-level = "info,dfs_client=debug"' >>config.toml
  expect 0 "$@" --config config.toml --print-config
  sed -n 's/^\([a-z].*\) # .*/\1/p' out | note "config $1:"
  echo 'no-such-key = 1' >>config.toml
  expect 2 "$@" --config config.toml --print-config
}

config_files() {
  config dfs-master run <<'TOML'
data = "data"
listen = "127.0.0.1:9400"
unix = "socket"
port-file = "port"
metadata-sync = "always"
lease-ms = 7000
session-lease-ms = 40000
repair-delay = 60
close-after = 10
gc-delay = 600
snapshot-records = 1000
snapshot-bytes = 1000000
load-log-mib = 16
audit-log = "audit"
audit-log-size = "50G"
audit-log-keep = "400d"
accept-metadata-loss = 5
advertise = "master1"
name = "master1"
renew-after = "30d"
directory-grants = "off"
election-timeout = "2s"
log-mirrors = 3
memory-limit = "16G"
TOML
  config dfs-master run <<'TOML'
data = "data"
lease-ms = "7s"
gc-delay = "2h"
snapshot-bytes = "64MiB"
TOML
  config dfs-chunkserver <<'TOML'
master = "127.0.0.1:9400"
listen = "127.0.0.1:9720"
advertise = "127.0.0.1:9720"
unix = "socket"
disk = ["disk1", "disk2"]
label = ["rack=r1"]
name = "server"
port-file = "port"
io-threads = 4
threads = 4
disk-type = "flash"
trust-syncfs = true
capacity = 100
scrub-days = 7
TOML
  config dfs-chunkserver <<'TOML'
master = "master1,master2"
credential = "none"
disk = ["disk1"]
capacity = "10Gbit"
scrub-days = "2w"
TOML
  config dfs-fuse <<'TOML'
master = "127.0.0.1:9400"
mount-point = "second"
options = ["soft", "timeo=100"]
foreground = true
pid-file = "pid"
log-file = "log"
replace-dead = true
TOML
  config dfs-fuse <<'TOML'
master = "master1,master2"
mount-point = "second"
credential = "none"
supervise = true
TOML
  config dfs-gateway <<'TOML'
master = "master1"
credential = "none"
state-dir = "/state"
s3 = "127.0.0.1:9000"
webhdfs = "127.0.0.1:9870"
http = "127.0.0.1:8080"
tls-cert = "gateway.crt"
tls-key = "gateway.key"
public-url = "https://files.example.com"
s3-domain = "s3.example.com"
webhdfs-trust-user-name = true
webhdfs-peer = ["https://peer.example.com:9870"]
max-file-size = "1TiB"
max-connections = 100
max-requests = 10
upload-expiry = "1d"
cache-size = "64MiB"
url-file = "urls"
s3-refuse-signature-v2 = true
lifecycle-day = "10s"
webhdfs-checksum-block-size = "128MiB"
webhdfs-numeric-ids = true
TOML
  # The defaults.
  config dfs-master run <<<'data = "data"'
  config dfs-fuse <<<$'master = "master1"\nmount-point = "second"'
  config dfs-gateway <<<'master = "master1"'
}

# mounted FILE FLAGS COMMAND...: mounts ./second, reads FILE there, and checks the kernel's mount flags.
mounted() {
  expect 0 "${@:3}"
  cmp reference "second/$1"
  findmnt -O "$2" -M second >/dev/null || die "'${*:3}' mounted without $2"
  fusermount3 -u second
}

mount_options() {
  ln -s "$bin/dfs-fuse" mount.dfs
  mounted file ro,noexec dfs-fuse second -o ro,recover,soft,timeo=600,noatime,nodiratime,nobusy_poll,nolock,tcp,subdir=/dir \
    -o nosupervise,nosuid,nodev,noexec
  mounted dir/file rw,allow_other dfs-fuse --master "$master" second \
    -o rw,hard,relatime,diratime,allow_other,default_permissions,cache=64m,max_background=32,busy_poll,lock,submounts \
    -o nonempty,supervise,suid,dev,exec,fsname=compat,subtype=dfs
  mounted file rw ./mount.dfs "$master:/dir" second \
    -o _netdev,nofail,defaults,auto,noauto,user,nouser,users,owner,group,async,comment=x,x-systemd.automount
  expect 1 dfs-fuse second -o no-such-option
}

online_commands() {
  local command
  for command in status ops 'server list' 'session list' 'scrub status' 'heat top' 'policy show' fsck damaged recover 'top -n 1'; do
    report "$command"
  done
  for command in 'file info' 'heat file' 'goal show' 'chunk explain'; do report "$command" mnt/dir/file; done
  expect 0 dfs status
  expect 0 dfs goal set mnt/dir 2 --max 3 --recursive
  expect 0 dfs goal set mnt/dir cluster
  expect 0 dfs policy set --max-threshold 5000 --min-threshold 100 --max-replicas 4 --replication-budget 50000000 \
    --raise-after 5 --lower-after 60 --cooldown 30 --surplus 20
  expect 0 dfs scrub now cs1 --wait
  expect 0 dfs server maintenance cs1 --for 10m
  expect 0 dfs server maintenance cs1 --end
  expect 0 dfs server drain cs3 --wait
  expect 0 dfs server undrain cs3
  expect 0 dfs repair-file mnt/dir/file --yes
  # Its findings depend on the machine.
  expect '0|1' dfs doctor --etc etc
  expect 0 dfs support-bundle bundle.tar.gz --etc etc --since=-1h
  report backup backup
  report restore backup --to restored
  expect 1 dfs session evict 999999 --yes
  expect 1 dfs server drain no-such-server
  expect 1 dfs file info mnt/no-such-file
  expect 2 dfs no-such-command
}

# fetch MEMBER ROUTE
fetch() { curl -fsS --noproxy '*' --max-time 30 -o out -w '%{content_type}\n' "http://$(dev admin "$1")$2" | note "route $1 $2:"; }

# note_metrics MEMBER: notes the metrics and labels in ./out. A user has series only for some seconds after a call.
note_metrics() {
  sed -n 's/^# TYPE //p' out | note "metric $1:"
  sed -E '/^#/d; /^dfs_master_user_/d; /\{/!d; s/="[^"]*"//g; s/\}.*//' out | awk -F '[{,]' '{ for (i = 2; i <= NF; i++) print $1, $i }' | note "label $1:"
}

admin_ports() {
  local member route event
  wait_status "log mirror" 60 '.copies != []'
  for member in master cs1 mount; do
    for route in /healthz /readyz /metrics; do fetch "$member" "$route"; done
    note_metrics "$member"
  done
  for route in / /page.{css,js,svg}; do fetch master "$route"; done
  for route in /api/v1/{status,servers,sessions,scrub,policy,heat,changes,damaged,history}; do
    fetch master "$route"
    json_keys | note "json $route:"
  done
  event=$(grep -m 1 '^data: {' <(curl -fsN --noproxy '*' --max-time 30 "http://$(dev admin master)/api/v1/events" || true))
  jq -r 'keys[]' <<<"${event#data:}" | note "json /api/v1/events:"
}

offline_commands() {
  local action disks=(--disk=cluster/cs{1,2,3}/disk)
  for action in pause resume kill start stop start; do expect 0 dfs dev "$action" --dir cluster cs3; done
  expect 0 dfs dev down --dir cluster
  export DFS_MASTER=unix:$work/cluster/run/master.sock
  expect 1 dfs status
  expect 2 dfs fsck
  expect 2 dfs damaged
  report 'fsck --master-dir' restored
  report 'policy replay' cluster/master/load --max-replicas 3
  report 'recover --from-servers' "${disks[@]}" --to recovered
  report rebuild-namespace "${disks[@]}" --dry-run
  expect 0 dfs-master init --data fresh --replicas 3 --chunk-size 1048576
  expect 1 dfs-master init --data fresh
  expect 0 dfs-master check --data recovered
}

security_commands() {
  local command
  for command in status events 'master list' 'credential list' 'secure data-path' page; do report "$command"; done
  expect 0 dfs token create --role client --name reader --path /dir --ro --squash 1000:1000 --uses 2 --for 10m --output token
  report join --token-file token --credential reader.credential
  mounted file ro dfs-fuse second -o ro,credential=reader.credential,sync,dirsync,strictatime,lazytime,nosymfollow,soft,timeo=90s
  mounted file ro dfs-fuse second --credential reader.credential -o atime,nolazytime,symfollow,cache=1.5G
  expect 1 dfs --credential reader.credential status
  expect 1 dfs --credential none status
  report 'token create' --role monitor
  report 'token list'
  report 'token revoke' "$(jq -r '.tokens[0].id' out)"
  report 'credential revoke' reader
  expect 1 dfs credential revoke no-such-credential
  expect 0 dfs secure data-path authenticate-only
  expect 0 dfs secure data-path encrypt
  expect 0 dfs page --ca
  report 'cluster create' --data created --replicas 3 --chunk-size 1MiB --advertise master1
  expect 0 dfs secure restore --data created --ca created/security/ca.key
  expect 0 dfs secure reset --data created --yes
}

protection_commands() {
  report du mnt --depth 1
  report du mnt --top 3 --older 180d
  report 'quota set' mnt/dir --bytes 10G --inodes 5M
  expect 0 dfs quota set --user 1000 --bytes 1G
  expect 0 dfs quota set --group 1000 --inodes 20k
  report 'quota show' mnt/dir
  report 'quota list'
  report 'quota list --users'
  report 'quota list --groups'
  report 'quota remove' mnt/dir
  report 'trash set' mnt/dir --keep 7d
  report 'snapshot create' mnt/dir first
  expect 1 dfs snapshot create mnt/dir first
  report clone mnt/dir mnt/clone
  expect 1 dfs clone mnt/dir mnt/clone
  rm mnt/{dir,clone}/file
  report 'trash list' mnt/dir --since 10m --all
  report 'trash restore' mnt/dir/file --to mnt/restored
  cmp reference mnt/restored
  expect 1 dfs trash restore mnt/dir/never-existed
  report 'trash purge' mnt/clone --yes
  report 'snapshot restore' mnt/dir first file
  cmp reference mnt/dir/file
  report 'snapshot schedule' mnt/clone --hourly 24 --daily 14 --weekly 8
  expect 0 dfs snapshot schedule mnt/clone --off
  report 'snapshot list' mnt/dir --recursive
  report 'snapshot delete' mnt/dir first
  expect 0 dfs discard-damaged mnt/dir/file --yes
  report 'conflict list'
  expect 1 dfs conflict release mnt/dir/file --yes
  expect 0 dfs damaged --acknowledge
}

account_commands() {
  local key
  report 'user add' alice --uid 1000 --gid 1000 --groups 500,501 --root /dir
  expect 1 dfs user add alice --uid 1000
  report 'user set' alice --groups 500
  dfs user passwd alice --password-stdin <<<throw-away >out
  report 'user show' alice
  report 'user list'
  report 'key create' alice --hadoop hadoop.token --service localhost:9870
  key=$(jq -r .access_key_id out)
  report 'key list' alice
  report 'key revoke' "$key"
  report 'share create' /dir --user dev --expires 12h --upload
  key=$(jq -r .id out)
  request 200 "$(jq -r .url out)"
  report 'share show' "$key"
  report 'share list'
  report 'share revoke' "$key"
  report 'user remove' alice
  expect 1 dfs user show alice
  report 'user create' bob --uid 1001
  report 'key create' bob --read-only --bucket site
}

# request STATUS CURL_ARGUMENT...: leaves the body in ./out and the headers in ./headers.
request() {
  local status
  : >out
  status=$(curl -sSL --noproxy '*' --max-time 60 -o out -D headers -w '%{http_code}' "${@:2}")
  [ "$status" = "$1" ] || die "'${*:2}' returned status $status instead of $1: $(cat out)"
}

# s3 OPERATION STATUS METHOD PATH [CURL_ARGUMENT...]: notes the response's XML elements and S3 headers.
# curl 7.88 signs the query as it is, so its parameters must be sorted, and each must have a `=`.
s3() {
  local method=(-X "$3")
  [ "$3" != HEAD ] || method=(--head)
  request "$2" --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${method[@]}" "$AWS_ENDPOINT_URL/$4" "${@:5}"
  { echo "$2"; grep -ohP '<\w+(?=[ >/])|(?<=<Code>)\w+|^(etag|last-modified|content-range|x-amz-[-\w]+):' out headers || true; } | note "s3 $1:"
}
xml_value() { grep -oP "(?<=<$1>)[^<]+" out; }

s3_calls() {
  local upload etag
  s3 CreateBucket 200 PUT bucket
  s3 HeadBucket 200 HEAD bucket
  s3 ListBuckets 200 GET ''
  s3 GetBucketLocation 200 GET 'bucket?location='
  s3 GetBucketVersioning 200 GET 'bucket?versioning='
  s3 PutObject 200 PUT bucket/a/object --data-binary @reference -H 'x-amz-meta-colour: blue' -H 'x-amz-acl: private'
  s3 'PutObject, if absent' 412 PUT bucket/a/object --data-binary x -H 'If-None-Match: *'
  s3 HeadObject 200 HEAD bucket/a/object
  s3 GetObject 200 GET bucket/a/object
  cmp reference out
  s3 'GetObject, range' 206 GET bucket/a/object -H 'Range: bytes=2-5'
  s3 'GetObject, missing' 404 GET bucket/missing
  s3 GetObjectAttributes 200 GET 'bucket/a/object?attributes=' -H 'x-amz-object-attributes: ObjectSize'
  s3 GetObjectTagging 200 GET 'bucket/a/object?tagging='
  s3 CopyObject 200 PUT bucket/copy -H 'x-amz-copy-source: bucket/a/object'
  s3 ListObjects 200 GET 'bucket?delimiter=%2F'
  s3 ListObjectsV2 200 GET 'bucket?list-type=2&max-keys=1'

  s3 CreateMultipartUpload 200 POST 'bucket/parts?uploads='
  upload=$(xml_value UploadId)
  s3 UploadPart 200 PUT "bucket/parts?partNumber=1&uploadId=$upload" --data-binary part
  s3 ListParts 200 GET "bucket/parts?uploadId=$upload"
  s3 ListMultipartUploads 200 GET 'bucket?uploads='
  s3 AbortMultipartUpload 204 DELETE "bucket/parts?uploadId=$upload"
  s3 CreateMultipartUpload 200 POST 'bucket/parts?uploads='
  upload=$(xml_value UploadId)
  s3 UploadPartCopy 200 PUT "bucket/parts?partNumber=1&uploadId=$upload" -H 'x-amz-copy-source: bucket/copy'
  etag=$(xml_value ETag)
  s3 CompleteMultipartUpload 200 POST "bucket/parts?uploadId=$upload" -H 'Content-Type: application/xml' \
    --data-binary "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>$etag</ETag></Part></CompleteMultipartUpload>"
  cmp reference mnt/bucket/parts

  s3 'DeleteBucket, not empty' 409 DELETE bucket
  s3 DeleteObject 204 DELETE bucket/parts
  s3 DeleteObjects 200 POST 'bucket?delete=' -H 'Content-Type: application/xml' \
    --data-binary '<Delete><Object><Key>copy</Key></Object><Object><Key>a/object</Key></Object></Delete>'
  s3 DeleteBucket 204 DELETE bucket
  request 403 "$AWS_ENDPOINT_URL/"
}

# webhdfs STATUS METHOD PATH OPERATION[&PARAMETER...] [CURL_ARGUMENT...]: notes the keys of a JSON response at every depth.
webhdfs() {
  request "$1" -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -X "$2" "${DFS_WEBHDFS_URL/#webhdfs/http}/webhdfs/v1/$3?op=$4" "${@:5}"
  {
    echo "$1"
    [ "$4" = OPEN ] || jq -r 'paths | map(strings) | join(".")' out
  } | note "webhdfs ${4%%&*}:"
}

webhdfs_calls() {
  local operation
  webhdfs 200 PUT hadoop MKDIRS
  webhdfs 200 PUT hadoop/new 'CREATE&noredirect=true'
  webhdfs 201 PUT hadoop/new 'CREATE&overwrite=false&permission=640' --data-binary hello
  webhdfs 200 POST hadoop/new APPEND --data-binary ' world'
  webhdfs 200 POST hadoop/new 'TRUNCATE&newlength=7'
  webhdfs 200 PUT hadoop/new 'RENAME&destination=/hadoop/file'
  webhdfs 200 GET hadoop/file OPEN
  [ "$(<out)" = 'hello w' ] || die "WebHDFS read '$(<out)' instead of 'hello w'"
  webhdfs 200 PUT hadoop/link 'CREATESYMLINK&destination=/hadoop/file'
  for operation in GETLINKTARGET GETFILELINKSTATUS; do webhdfs 200 GET hadoop/link $operation; done
  for operation in 'SETPERMISSION&permission=600' 'SETOWNER&owner=1000' 'SETTIMES&modificationtime=1000' 'SETREPLICATION&replication=3'; do
    webhdfs 200 PUT hadoop/file "$operation"
  done
  for operation in GETFILESTATUS GETFILEBLOCKLOCATIONS GET_BLOCK_LOCATIONS 'CHECKACCESS&fsaction=r--'; do
    webhdfs 200 GET hadoop/file "$operation"
  done
  for operation in ALLOWSNAPSHOT 'CREATESNAPSHOT&snapshotname=first'; do webhdfs 200 PUT hadoop "$operation"; done
  for operation in LISTSTATUS{,_BATCH} GET{CONTENTSUMMARY,QUOTAUSAGE,STATUS,SNAPSHOTLIST,HOMEDIRECTORY} \
    GET{TRASHROOT,TRASHROOTS,SERVERDEFAULTS,DELEGATIONTOKEN}; do
    webhdfs 200 GET hadoop "$operation"
  done
  webhdfs 200 DELETE hadoop 'DELETESNAPSHOT&snapshotname=first'
  webhdfs 200 DELETE hadoop 'DELETE&recursive=true'
  webhdfs 404 GET hadoop GETFILESTATUS
}

secure_admin_ports() {
  local leader member route bearer
  leader=$(dfs --json master list | jq -r '.masters[] | select(.role == "leader").name')
  for member in "$leader" cs1 mount gateway; do
    for route in /healthz /readyz /metrics; do request 200 "http://$(dev admin "$member")$route"; done
    note_metrics "secure ${member%[0-9]}"
  done
  bearer=$(dfs page --bearer --for 1h)
  request 401 "http://$(dev admin "$leader")/api/v1/status"
  for route in /api/v1/{status,masters,event-log}; do
    request 200 -H "Authorization: Bearer $bearer" "http://$(dev admin "$leader")$route"
    json_keys | note "json $route:"
  done
  report 'master hand-over'
  expect 1 dfs master remove no-such-master
}

client_commands() {
  DFS_STATE_DIR=$work/cluster/credentials/mount mounted dir/file rw dfs-fuse second -o bg,fg,retry=90s,nowritebehind,writebehind,cache=auto
  expect 0 dfs-fuse --restart mnt
  expect 0 dfs sync mnt
  expect 1 dfs cache mnt
  mkdir cache
  DFS_STATE_DIR=$work/cluster/credentials/mount expect 0 dfs-fuse second -o "cachedir=$work/cache,cachesize=16MiB,threads=2,sharedwal,nosharedwal"
  report cache second
  report 'warm --evict' second/dir --jobs 2
  fusermount3 -u second
}

storage_commands() {
  mkdir mnt/cold
  report 'goal set' mnt/cold 2 --class ssd --cold 2+1 --cold-after 12h --cold-class hdd
  report 'goal show' mnt/cold
  expect 1 dfs goal set mnt/cold --cold 4+2
  expect 0 dfs goal set mnt/cold --class any --cold off
  expect 0 dfs policy set --hot-class any
  report 'file show' mnt/dir/file
  report 'heat show' mnt/dir/file
  report 'heat list'
  report 'scrub show'
  expect 0 dfs scrub start cs1
  report 'snapshot limit' 10
}

mirror_commands() {
  mkdir mnt/source
  expect 0 dfs snapshot create mnt/source empty
  cp reference mnt/source/file
  expect 0 dfs snapshot create mnt/source filled
  expect 0 dfs snapshot diff mnt/source empty filled --null --only added
  report 'snapshot diff' mnt/source empty filled
  report 'mirror run' mnt/source mnt/target --bwlimit 400Mbit --keep 2 --keep-daily 3 --keep-weekly 4 --timeout 5m
  cmp reference mnt/target/.snapshots/filled/file
  report 'mirror status' mnt/target --max-age 3h
  report 'mirror verify' mnt/target --snapshot filled --metadata-only
  report 'mirror promote' mnt/target
  expect 2 dfs mirror status mnt/no-such-target
  expect 1 dfs mirror run mnt/source mnt/dir
  report 'snapshot remove' mnt/source empty
}

# s3_setting NAME PATH PUT_STATUS DOCUMENT: stores, reads and deletes a setting.
s3_setting() {
  s3 "Put$1" "$3" PUT "$2=" -H 'Content-Type: application/xml' --data-binary "$4"
  s3 "Get$1" 200 GET "$2="
  s3 "Delete$1" 204 DELETE "$2="
}

s3_bucket_settings() {
  report 'user set' dev --allow-public
  # Gateways cache accounts for a second.
  sleep 1
  s3 CreateBucket 200 PUT site
  s3 PutObject 200 PUT site/object --data-binary hello
  s3 ListObjectVersions 200 GET 'site?versions='
  s3 PutObjectAcl 200 PUT 'site/object?acl=' -H 'x-amz-acl: public-read'
  s3 GetObjectAcl 200 GET 'site/object?acl='
  request 200 "$AWS_ENDPOINT_URL/site/object"
  s3_setting ObjectTagging 'site/object?tagging' 200 '<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>'
  s3_setting BucketPolicy 'site?policy' 204 '{"Version": "2012-10-17", "Statement":
    [{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/public/*"}]}'
  s3_setting BucketCors 'site?cors' 200 \
    '<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>'
  s3_setting BucketLifecycle 'site?lifecycle' 200 '<LifecycleConfiguration><Rule><ID>scratch</ID><Status>Enabled</Status>
    <Filter><Prefix>tmp/</Prefix></Filter><Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>'
  s3_setting PublicAccessBlock 'site?publicAccessBlock' 200 \
    '<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls></PublicAccessBlockConfiguration>'
  s3 'DeleteObject, if unchanged' 412 DELETE site/object -H 'If-Match: "other"'
}

# Uses the object of s3_bucket_settings.
webhdfs_attributes() {
  local operation
  webhdfs 201 PUT site/part CREATE --data-binary ' world'
  webhdfs 200 POST site/object 'CONCAT&sources=/site/part'
  for operation in 'SETACL&aclspec=user::rw-,group::r--,other::---' 'MODIFYACLENTRIES&aclspec=user:1000:r--' \
    'SETXATTR&xattr.name=user.colour&xattr.value=0x01&flag=CREATE'; do
    webhdfs 200 PUT site/object "$operation"
  done
  for operation in GETFILECHECKSUM GETACLSTATUS GETXATTRS LISTXATTRS; do webhdfs 200 GET site/object $operation; done
  for operation in 'REMOVEACLENTRIES&aclspec=user:1000:' REMOVEACL 'REMOVEXATTR&xattr.name=user.colour'; do
    webhdfs 200 PUT site/object "$operation"
  done
  webhdfs 200 PUT site REMOVEDEFAULTACL
}

limit_commands() {
  local by route
  report 'limit set' --user 1000 --ops 2k --bytes 50MB/s
  report 'limit list'
  report 'limit remove' --user 1000
  for by in user client job; do report "top -n 1 --by $by" --rows 5; done
  for route in /api/v1/{activity,limits}; do
    request 200 -H "Authorization: Bearer $(dfs page --bearer)" \
      "http://$(dev admin "$(dfs --json master list | jq -r '.masters[] | select(.role == "leader").name')")$route"
    json_keys | note "json $route:"
  done
  expect 0 dfs token create --role client --squash 1000:1000,500,501
}

# Replaces the stopped open cluster.
start_secure_group() {
  unset DFS_MASTER
  mv cluster open-cluster
  dev up --mount "$mnt" --secure --masters 3 --gateway --classes ssd,hdd >/dev/null
  dev env >out
  sed 's/=.*//' out | note 'dfs dev env:'
  eval "$(<out)"
  mkdir mnt/dir
  expect 0 dfs goal set mnt/dir 3
  cp reference mnt/dir/file
  sync mnt/dir/file
}

clean_up() {
  local code=$?
  set +e
  ! mountpoint -q second || umount -l second
  (exit "$code")
  stop_cluster
}

start_cluster --servers 3 --replicas 2
cd "$work"
trap clean_up EXIT
mkdir second etc mnt/dir
# A replica on every server, so that each has request metrics.
expect 0 dfs goal set mnt/dir 3
seq 100000 | tee reference >mnt/dir/file
sync mnt/dir/file
unset DFS_MASTER
for program in dfs dfs-{master,chunkserver,fuse,gateway,csi}; do flags "$program"; done
config_files
export DFS_MASTER=$master
mount_options
online_commands
admin_ports
offline_commands
start_secure_group
security_commands
protection_commands
account_commands
s3_calls
webhdfs_calls
secure_admin_ports
client_commands
storage_commands
mirror_commands
s3_bucket_settings
webhdfs_attributes
limit_commands

sort -u -o observed observed
[ "$1" = check ] || cp observed "$recorded"
lost=$(comm -23 "$recorded" observed)
[ -z "$lost" ] || die "parts of the recorded interface are missing:"$'\n'"$lost"
echo "all $(wc -l <"$recorded") recorded parts of the interface are present"
