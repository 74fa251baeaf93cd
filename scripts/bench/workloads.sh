# Sourced by bench-hot.sh: runs each workload on a new cluster of each system, with default settings.
# The variables that are only read or only set here belong to bench-hot.sh and hosts.sh.
# shellcheck shell=bash disable=SC2154,SC2034
master_options=
zipf_files=1000
# Seconds between writing the data and reading it. The writer's undisturbed rate is measured in them.
rest=10

# write_data WORKLOAD: through the master's host, whose link is not limited. `hot` is the most-read file.
write_data() {
  local dir=$work/mnt/master
  if [ "$1" = zipf ]; then
    python3 "$root/scripts/bench/zipf.py" write "$dir" $zipf_files $((mib << 10))
  else
    head -c "${mib}M" /dev/urandom >"$hot"
  fi
  sync "$dir"/*
}

# start_fio HOST OPTION...: logs each completed request to $logs/HOST_bw.1.log.
start_fio() {
  start "$1" fio timeout 900 fio --name="$1" --thread --output=/dev/null --write_bw_log="$logs/$1" --log_unix_epoch=1 \
    "${@:2}"
}

# start_reader WORKLOAD HOST
start_reader() {
  local file=(--filename="$work/mnt/$2/hot" --readonly --size="${mib}M")
  local direct=(--direct=1 --ioengine=libaio --time_based --runtime=$((seconds + 2)))
  case $1 in
    herd) start_fio "$2" "${file[@]}" --rw=read --bs=1M --fadvise_hint=0 ;;
    loop | open) start_fio "$2" "${file[@]}" "${direct[@]}" --rw=read --bs=1M --iodepth=4 ;;
    random) start_fio "$2" "${file[@]}" "${direct[@]}" --rw=randread --bs=4k --iodepth=16 ;;
    zipf)
      start "$2" zipf python3 "$root/scripts/bench/zipf.py" read "$work/mnt/$2" $zipf_files $((mib << 10)) \
        --seconds $((seconds + 2)) --log "$logs/$2_bw.1.log"
      ;;
  esac
}

# run_workload WORKLOAD SYSTEM: leaves run.json and the throughput logs in $logs.
run_workload() {
  local kind=${2%-off} host pid began ended readers=() writer='' holder links=$servers
  say "$1 on $2: $mib MiB, $servers servers, $clients clients, $rate Mbit/s"
  mkdir -p "$work/mnt" "$logs"
  make_disks
  "up_$kind"
  [ "$2" != dfs-off ] || ctl policy set --max-replicas 1 >/dev/null
  for host in master writer $(seq -f 'c%g' "$clients"); do
    mkdir "$work/mnt/$host"
    "mount_$kind" "$host"
  done
  write_data "$1"
  holder=$("holders_$kind" "$hot" | sed -n 1p)
  [ "$1" != open ] || exec 9>>"$hot"
  if [ -n "$with_writer" ]; then
    place_writer "$kind"
    start_fio writer --filename="$work/mnt/writer/written" --size=64M --rw=write --bs=1M --fsync=16 --time_based --runtime=1h
    writer=$!
  fi
  sleep $rest

  began=$(now_ms)
  for host in $(seq -f 'c%g' "$clients"); do
    start_reader "$1" "$host" 9>&-
    readers+=($!)
  done
  if [ -n "$kill_at" ]; then
    sleep "$kill_at"
    ip netns pids "$net-$holder" | xargs kill -KILL
    links=$((servers - 1))
  fi
  for pid in "${readers[@]}"; do wait "$pid" || die "a reader failed"; done
  ended=$(now_ms)
  exec 9>&-
  if [ -n "$writer" ]; then
    kill "$writer" || die "the writer failed"
    wait "$writer" || true
  fi
  [ "$2" != dfs ] || ctl chunk explain "$hot"
  cat >"$logs/run.json" <<JSON
{"workload": "$1", "system": "$2", "began_ms": $began, "ended_ms": $ended, "seconds": $seconds,
 "capacity": $((rate * 125000 * (links < clients ? links : clients))), "herd_bytes": $((clients * mib << 20))}
JSON
  stop_system
}

run_workloads() {
  local workload system host mib logs runs=() given_rate=$rate
  [ -z "$out" ] || need_packages python3-matplotlib
  rate=100
  make_network
  for workload in ${workloads//,/ }; do
    rate=${given_rate:-100} mib=${size:-16} moosefs_cache=DIRECT
    case $workload in
      herd) mib=${size:-256} moosefs_cache=AUTO ;;
      zipf) mib=${size:-256} ;;
      # On faster links, two processor cores would limit the small reads.
      random) rate=${given_rate:-40} ;;
    esac
    for host in writer $(seq -f 's%g' "$servers") $(seq -f 'c%g' "$clients"); do limit_link "$host"; done
    for system in "${systems[@]}"; do
      logs=$work/$workload.$system
      run_workload "$workload" "$system"
      runs+=("$logs")
    done
  done
  echo
  # Debian's interpreter finds Debian's matplotlib.
  /usr/bin/python3 "$root/scripts/bench/workloads_report.py" ${out:+--out "$out"} "${runs[@]}"
}
