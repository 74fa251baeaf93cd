# Sourced by data.sh: stores the state that release 0.4.0 added, and verifies it by use.
# The functions take the name of a directory and account of features.sh, and need the variables of `dfs dev env`.
# shellcheck shell=bash disable=SC2154

# Prints just over the 4 MiB from which a chunk is encoded.
cold_content() { printf '%4099s\n' {1..1030}; }
is_coded() { dfs --json file show "$1" | jq -e '.chunks[0] | .stripe != null and .members == []' >/dev/null; }

# signed KEY PATH [CURL_ARGUMENT...]: sends an S3 request with the key that is saved in $secrets.
signed() {
  unsigned "${@:2}" --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -H 'Content-Type: application/xml' \
    -u "$(jq -r '"\(.access_key_id):\(.secret_access_key)"' "$secrets/$1.json")"
}
unsigned() { curl -sS --fail-with-body --noproxy '*' --max-time 60 "$AWS_ENDPOINT_URL/$1" "${@:2}"; }
# prints TEXT COMMAND...: checks the output of a command, which may fail.
prints() {
  local output
  output=$("${@:2}" 2>&1) || true
  [[ $output = *"$1"* ]] || die "'${*:2}' did not print '$1': $output"
}

create_0_4_0() {
  local dir=$mnt/$1 secrets=$work/cluster/secrets/$1
  mkdir "$dir"/{cold,classed,source,sites}
  dfs goal set "$dir/cold" 2 --cold 2+1 --cold-after 0
  dfs goal set "$dir/classed" --class ssd --cold 2+1 --cold-after 3650d --cold-class hdd
  cold_content >"$dir/cold/file"
  for _ in {1..180}; do is_coded "$dir/cold/file" || sleep 1; done
  is_coded "$dir/cold/file" || die "$dir/cold/file was not encoded within 180 s"
  dfs snapshot create "$dir/cold" coded
  dfs snapshot limit 77

  seq 1000 >"$dir/source/file"
  dfs snapshot create "$dir/source" first
  dfs mirror run "$dir/source" "$dir/target"
  create_bucket "$1"
}

create_bucket() {
  chown 30000 "$dir/sites"
  dfs user create "$1-sites" --uid 30000 --root "/$1/sites"
  dfs user set "$1-sites" --allow-public
  dfs --json key create "$1-sites" >"$secrets/owner.json"
  dfs --json key create "$1-sites" --read-only --bucket "$1" >"$secrets/scoped.json"
  # Gateways cache accounts for a second.
  sleep 1
  signed owner "$1" -X PUT
  signed owner "$1/public/object" -X PUT -d 'open by policy'
  signed owner "$1/acl" -X PUT -d 'open by ACL' -H 'x-amz-acl: public-read'
  signed owner "$1/tagged" -X PUT -d 'not public' -H 'x-amz-tagging: colour=green'
  signed owner "$1?policy=" -X PUT -d '{"Version": "2012-10-17", "Statement":
    [{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::'"$1"'/public/*"}]}'
  signed owner "$1?cors=" -X PUT -d '<CORSConfiguration><CORSRule>
    <AllowedOrigin>https://app.example.com</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>'
  signed owner "$1?lifecycle=" -X PUT -d '<LifecycleConfiguration><Rule><ID>scratch</ID><Status>Enabled</Status>
    <Filter><Prefix>tmp/</Prefix></Filter><Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>'
}

verify_0_4_0() {
  local dir=$mnt/$1 secrets=$work/cluster/secrets/$1
  is_coded "$dir/cold/file" || die "$dir/cold/file is no longer coded"
  cold_content | cmp - "$dir/cold/file"
  prints '"ssd"' dfs --json goal show "$dir/classed"
  prints '"hdd"' dfs --json goal show "$dir/classed"
  prints ': 77' dfs --json snapshot limit
  # The mirror remembers the path that its credential had when the fixture was recorded.
  dfs mirror verify "$dir/target" --source-credential "$work/cluster/admin.credential"

  prints 'open by policy' unsigned "$1/public/object"
  prints 'open by ACL' unsigned "$1/acl"
  prints AccessDenied unsigned "$1/tagged"
  prints 'not public' signed scoped "$1/tagged"
  prints AccessDenied signed scoped "$1/tagged" -X DELETE
  prints '<Value>green</Value>' signed owner "$1/tagged?tagging="
  prints 'access-control-allow-origin: https://app.example.com' unsigned "$1/acl" -i -H 'Origin: https://app.example.com'
  prints '<Days>30</Days>' signed owner "$1?lifecycle="
  echo "$1: coded file, classes, mirror, bucket settings and scoped key work"
}

# Continues the mirror, and writes to the coded chunk.
change_0_4_0() {
  local dir=$mnt/$1
  echo 1001 >>"$dir/source/file"
  dfs snapshot create "$dir/source" second
  dfs mirror run "$dir/source" "$dir/target"
  seq 1001 | cmp - "$dir/target/.snapshots/second/file"
  write_at "$dir/cold/file" 0 X
  dd if="$dir/cold/file" iflag=direct bs=1M status=none | cmp - <(printf X && cold_content | tail -c +2)
}

# Reads a coded chunk without its first data fragment. That fragment's server stays down.
verify_parity() {
  local file=$mnt/$1/cold/.snapshots/coded/file
  dev kill "$(dfs --json file show "$file" | jq -er '[.chunks[0].stripe.fragments[0] | .. | .name? // empty][0]')"
  cold_content | timeout 120 cmp - "$file"
}
