#!/usr/bin/env bash
# Usage: train.sh
#
# Makes the profile for a profile-guided build on amd64, and prints its path. It builds an instrumented binary, and runs the
# benchmarks on it. release.sh calls it, with the RUSTFLAGS of the final build. The same source, compiler and flags are trained only
# once, so an interrupted release resumes its final build.
set -euo pipefail
shopt -s inherit_errexit

readonly TRIPLE=x86_64-unknown-linux-gnu
# Maintenance, recovery and the compiler of plugins share code with requests, so they are trained too. A backup takes too long.
readonly ROWS=('^put, 1 client' '^put, 100 clients' '^put, 1,000 clients' '^txn' '^mixed' '^linearizable' '^serializable' '^range'
  '^count' '^events' '^restart' '^3 members: put' '^3 members: txn' '^3 members: linearizable' '^3 members: catch-up' '^15 KB'
  '^lag: 100 clients put 15 KB on 5,000' '^compile' '^reads of' '^upkeep' '^restore' '^large: new member')
readonly TLS_ROWS=('^put, 100 clients$' '^linearizable' '^events to 1,000')

bench() { # bench ROW... -- FLAG...
  local arguments=()
  while [ "$1" != -- ]; do
    arguments+=(--row "$1")
    shift
  done
  KUORUM_BIN=$target/$TRIPLE/release/kuorum LLVM_PROFILE_FILE=$counts/%m.profraw \
    "$target/release/bench" --quick --kuorum-alone "${arguments[@]}" "${@:2}" >&2
}

cd "$(dirname "$(realpath "$0")")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
counts=$target/pgo/counts
profdata=$(rustc --print target-libdir)/../bin/llvm-profdata

inputs=$(git ls-tree HEAD Cargo.lock Cargo.toml proto node/{Cargo.toml,crates,src,packaging/train.sh} && rustc -vV && echo "${RUSTFLAGS:-}")
trained=$target/pgo/trained-$(sha256sum <<<"$inputs" | cut -c 1-16)
if [ -e "$trained" ]; then
  echo "This source was trained already. To train it again, delete $trained" >&2
  realpath "$trained"
  exit
fi

env -u RUSTFLAGS -u CFLAGS cargo build --locked --release -p kuorum-tests --features programs --bin bench
# Zig can't link the profiler's runtime, so this build uses the system's linker.
# Each crate is instrumented before LTO, so the quicker kind of LTO gives the same counts.
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-generate=$counts --cfg instrumented" \
  cargo rustc --locked --release -p kuorum --bin kuorum --target "$TRIPLE" -- -Clto=thin

rm -rf "$counts"
bench "${ROWS[@]}" --
bench "${TLS_ROWS[@]}" -- --tls
# Without --sparse, LLVM would optimize each function that never ran for size, such as those of encryption.
"$profdata" merge --sparse --output "$target/pgo/merged" "$counts"
# A new name changes the RUSTFLAGS, so that Cargo rebuilds every crate.
profile=$target/pgo/$(sha256sum "$target/pgo/merged" | cut -c 1-16).profdata
mv "$target/pgo/merged" "$profile"
ln -sf "${profile##*/}" "$trained"
echo "$profile"
