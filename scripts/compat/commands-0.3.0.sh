# Sourced by commands.sh: the commands, config keys, routes, S3 and WebHDFS calls that release 0.3.0 added.
# shellcheck shell=bash disable=SC2154

added_config_files() {
  config dfs-master run <<'TOML'
data = "data"
advertise = "master1"
name = "master1"
renew-after = "30d"
lease-ms = "7s"
gc-delay = "2h"
snapshot-bytes = "64MiB"
TOML
  config dfs-chunkserver <<'TOML'
master = "master1,master2"
credential = "none"
disk = ["disk1"]
capacity = "10Gbit"
scrub-days = "2w"
TOML
  config dfs-fuse <<'TOML'
master = "master1,master2"
mount-point = "second"
credential = "none"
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
TOML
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
  report 'quota set' mnt/dir --bytes 10G --inodes 5M
  expect 0 dfs quota set --user 1000 --bytes 1G
  expect 0 dfs quota set --group 1000 --inodes 20k
  report 'quota show' mnt/dir
  report 'quota list'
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
  report 'share list'
  report 'share revoke' "$key"
  report 'user remove' alice
  expect 1 dfs user show alice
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

# Replaces the stopped cluster of commands.sh with a secure group that has a gateway.
commands_of_0_3_0() {
  unset DFS_MASTER
  flags dfs-gateway
  added_config_files
  mv cluster open-cluster
  dev up --mount "$mnt" --secure --masters 3 --gateway --classes ssd,hdd >/dev/null
  dev env >out
  sed 's/=.*//' out | note 'dfs dev env:'
  eval "$(<out)"
  mkdir mnt/dir
  expect 0 dfs goal set mnt/dir 3
  cp reference mnt/dir/file
  sync mnt/dir/file
  security_commands
  protection_commands
  account_commands
  s3_calls
  webhdfs_calls
  secure_admin_ports
}
