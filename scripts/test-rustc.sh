#!/usr/bin/env bash
# The compiler wrapper of `test_cargo` in scripts/lib.sh. It compiles test programs without optimisation, which a Cargo profile can
# only do for whole packages. They then link the optimised libraries that the daemons use, so each library is built once.
# It needs bash: dash would drop variables such as CARGO_BIN_EXE_dfs-master.
case " $* " in
  *" --test "*) exec "$@" -C opt-level=0 ;;
esac
exec "$@"
