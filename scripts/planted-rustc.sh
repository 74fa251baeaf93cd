#!/bin/sh
# The compiler wrapper of scripts/planted.sh. Cargo applies it to the workspace's crates only, so other builds' dependencies are reused.
# It enables the mutations, and optimises just the libraries that the simulator runs.
case " $* " in
  *" --test "* | *" --crate-type bin "*) ;;
  *" --crate-name dfs_proto "* | *" --crate-name dfs_disk "* | *" --crate-name dfs_master "* | \
    *" --crate-name dfs_chunkserver "* | *" --crate-name dfs_client "* | *" --crate-name dfs_tests "*)
    set -- "$@" -C opt-level=1 -C debug-assertions=on
    ;;
esac
exec "$@" --cfg dfs_planted
