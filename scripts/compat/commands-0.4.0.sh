# Sourced by commands.sh: the commands, config keys, mount options, S3 and WebHDFS calls that release 0.4.0 added.
# shellcheck shell=bash disable=SC2154

config_files_of_0_4_0() {
  config dfs-master run <<'TOML'
data = "data"
directory-grants = "off"
election-timeout = "2s"
log-mirrors = 3
memory-limit = "16G"
TOML
  config dfs-fuse <<'TOML'
master = "master1"
mount-point = "second"
supervise = true
TOML
  config dfs-gateway <<'TOML'
master = "master1"
s3-refuse-signature-v2 = true
lifecycle-day = "10s"
webhdfs-checksum-block-size = "128MiB"
webhdfs-numeric-ids = true
TOML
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

s3_calls_of_0_4_0() {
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

webhdfs_calls_of_0_4_0() {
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

# Uses the secure group of commands-0.3.0.sh.
commands_of_0_4_0() {
  (unset DFS_MASTER && flags dfs-csi && config_files_of_0_4_0)
  report 'user set' dev --allow-public
  # Gateways cache accounts for a second.
  sleep 1
  report 'user create' bob --uid 1001
  report 'key create' bob --read-only --bucket site
  report 'share create' /dir --user dev
  report 'share show' "$(jq -r .id out)"
  DFS_STATE_DIR=$work/cluster/credentials/mount mounted dir/file rw dfs-fuse second -o bg,fg,retry=90s,nowritebehind,writebehind,cache=auto
  expect 0 dfs-fuse --restart mnt
  storage_commands
  mirror_commands
  s3_calls_of_0_4_0
  webhdfs_calls_of_0_4_0
}
