#!/usr/bin/env bash
# Usage: release.sh DIRECTORY
#        release.sh --build amd64|arm64
#        release.sh --advisories
#
# Makes the packages for distribution, on Debian on amd64. With --build it only builds one binary, and prints its path.
# .github/CONTRIBUTING.md lists the variables.
set -euo pipefail
shopt -s inherit_errexit

# That of RHEL 8.
readonly GLIBC=${GLIBC:-2.28}
readonly PROFILE=${PROFILE:-release}
readonly WORKSPACES=(plugins/admission-rules plugin-sdk/js/engine .)
readonly -A TRIPLES=([amd64]=x86_64-unknown-linux-gnu [arm64]=aarch64-unknown-linux-gnu)

fail() {
  echo "make release: $*" >&2
  exit 1
}

install_zig() {
  [ -x "$tools/zig/bin/pip" ] || python3 -m venv "$tools/zig"
  "$tools/zig/bin/pip" install --quiet --disable-pip-version-check cargo-zigbuild==0.24.1 ziglang==0.17.1 >&2
}

install_crate() { # install_crate SUBCOMMAND VERSION FLAG...
  [[ $(cargo "$1" --version 2>/dev/null) = *" $2" ]] || cargo install --locked --root "$tools/cargo" "cargo-$1@$2" "${@:3}"
}

# Fetches the RustSec database, unless ADVISORIES_OFFLINE is set. cargo-deny refuses a copy that was fetched over 90 days ago.
check_advisories() { # check_advisories SOURCE
  local workspace
  install_crate deny 0.19.0
  for workspace in "${WORKSPACES[@]}"; do
    cargo deny --manifest-path "$1/$workspace/Cargo.toml" --workspace --locked check ${ADVISORIES_OFFLINE:+--disable-fetch} \
      --config "$here/deny.toml" --allow advisory-not-detected advisories ||
      fail "$workspace/Cargo.lock did not pass the check of advisories: update a crate named above, or give a reason in deny.toml"
  done
}

# A profile finds functions by names that have a hash of their crate. If the hashes differ, LLVM ignores it without a warning.
check_profile() { # check_profile PROFDATA RLIB
  local unit
  unit=$(ar t "$2" | grep -oP '\w+\.[0-9a-f]+-cgu\.0')
  grep -qF "$unit" <("$(rustc --print target-libdir)/../bin/llvm-profdata" show --all-functions "$1") ||
    fail "$1 is the profile of another build, and has optimized nothing: train again, or set PGO=off"
}

build() ( # build ARCHITECTURE prints the path of the binary
  local triple=${TRIPLES[$1]} changes counts='' flags=() artifacts inputs kept
  cd "$root"
  changes=$(git status --porcelain)
  [ -z "$changes" ] || fail "the tree has changes, and the binary would name a commit without them: commit them"
  [ -d "$(rustc --print target-libdir --target "$triple")" ] || rustup target add "$triple" >&2
  # jemalloc aborts if the kernel's pages are larger than those that it was built for. RHEL 8 has 64 KiB on arm64.
  if [ "$1" = arm64 ]; then export JEMALLOC_SYS_WITH_LG_PAGE=16; fi
  RUSTFLAGS=$(printf -- '--remap-path-prefix=%s ' "$root=/kuorum" "$target=/target" "$cargo_home=/cargo" "$(rustc --print sysroot)=/rust")
  export RUSTFLAGS CFLAGS=-ffile-prefix-map=$cargo_home=/cargo
  # A profile fits one target and one Cargo profile, and arm64 can't be trained here.
  if [[ $1 = amd64 && $PROFILE =~ ^(release|dist)$ && ${PGO:-} != off ]]; then
    [ -x "$(rustc --print target-libdir)/../bin/llvm-profdata" ] || rustup component add llvm-tools >&2
    counts=${PGO:-$("$here/train.sh")}
    RUSTFLAGS+=" -Cprofile-use=$(realpath -e "$counts")"
    # cargo-zigbuild turns this off, and that changes the hashes of crates from those of the training.
    flags=(--config target-applies-to-host=true)
  fi
  # Builds with other linkers share Cargo's build scripts and macros. So after any of them, Cargo would build this one anew.
  inputs=$(git rev-parse HEAD && rustc -vV && echo "$GLIBC $PROFILE $RUSTFLAGS")
  kept=$target/built/$1-$(sha256sum <<<"$inputs" | cut -c 1-16)
  if [ -x "$kept" ]; then
    echo "$kept"
    return
  fi
  artifacts=$(cargo zigbuild --locked --profile "$PROFILE" -p kuorum --bin kuorum --target "$triple.$GLIBC" "${flags[@]}" \
    --message-format json-render-diagnostics)
  if [ -n "$counts" ]; then check_profile "$counts" "$(grep -oP '[^"]*/libkuorum_api-\w+\.rlib' <<<"$artifacts")"; fi
  rm -f "$target/built/$1"-*
  install -D "$target/$triple/${PROFILE/#dev/debug}/kuorum" "$kept.partial"
  mv "$kept.partial" "$kept"
  echo "$kept"
)

check_binary() { # check_binary FILE MACHINE
  local needed
  [[ $(readelf --file-header "$1") = *"$2"* ]] || fail "$1 is no binary for $2"
  needed=$({ echo "$GLIBC" && readelf --version-info "$1" | grep -oP 'GLIBC_\K[0-9.]+'; } | sort -V | tail -n 1)
  [ "$needed" = "$GLIBC" ] || fail "$1 needs glibc $needed, and a release must run on $GLIBC"
  [[ $(readelf --sections --wide "$1") != *__llvm_prf* ]] || fail "$1 is the instrumented binary of train.sh"
  llvm-strip -o "$work/stripped" "$1"
  if grep -qF KUORUM_TEST_ "$work/stripped"; then
    fail "$1 obeys test variables, since it was built with the feature testing: build it with $0 --build"
  fi
  if grep -qF -e "$cargo_home/registry/" -e "$target/${TRIPLES[amd64]}" -e "$target/${TRIPLES[arm64]}" "$work/stripped"; then
    fail "$1 has paths of this machine: build it with $0 --build"
  fi
}

# Rebuilds every built-in component with its recorded compiler, and compares the bytes.
check_components() { # check_components BINARY
  local commit
  commit=$("$(realpath "$1")" --version | sed -n 's/^Git SHA: //p')
  git -C "$root" diff --quiet "$commit" -- 'node/*.wasm.gz' ||
    fail "$1 has other built-in components than this tree: check out its commit $commit"
  CARGO_TARGET_DIR=$target/guide "$root/node/builtin/build.py" "$1" --check ||
    fail "not all built-in components were rebuilt with the same bytes: follow the advice above"
}

# The image's glibc for arm64. Debian's libc6-arm64-cross gets no security updates. Separate lists need no root.
fetch_arm64_glibc() (
  local apt=(apt-get -qq -o "Dir::State::Lists=$tools/apt" -o "Dir::Cache=$tools/apt" -o APT::Architecture=arm64 -o APT::Architectures=arm64)
  mkdir -p "$tools/apt/partial" "$work/arm64/var/lib/dpkg"
  cd "$work/arm64"
  "${apt[@]}" update
  "${apt[@]}" download libc6:arm64
  dpkg-deb --extract libc6_*.deb .
  [ -e lib ] || ln -s usr/lib lib
  { dpkg-deb --field libc6_*.deb && echo 'Status: install ok installed'; } >var/lib/dpkg/status
)

# Works on a copy, since cargo-cyclonedx writes beside each manifest.
describe_source() ( # describe_source COMMIT
  mkdir "$work/source" "$work/notices"
  git -C "$root" archive "$1" | tar -x -C "$work/source"
  for workspace in "${WORKSPACES[@]}"; do
    cd "$work/source/$workspace"
    cargo fetch --quiet --locked
    cargo about generate --config "$here/about.toml" --workspace --frozen --fail --format json --output-file /dev/null \
      "${TRIPLES[@]/#/--target=}" --target=wasm32-unknown-unknown || fail "a crate has no licence that about.toml accepts"
    SOURCE_DATE_EPOCH=$(git -C "$root" log -1 --format=%ct "$1") \
      cargo cyclonedx -qq --format json --spec-version 1.5 --target all --override-filename bom
  done
  "$here/notices.py" "$tools"/zig/lib/python*/site-packages/ziglang "$work/notices"
)

here=$(dirname "$(realpath "$0")")
root=$(realpath "$here/../..")
target=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
cargo_home=${CARGO_HOME:-$HOME/.cargo}
tools=$target/tools
export PATH=$tools/zig/bin:$tools/cargo/bin:$PATH CARGO_TARGET_DIR=$target

if [[ $* =~ ^--build\ (amd64|arm64)$ ]]; then
  install_zig
  build "$2"
  exit
fi
if [ "$*" = --advisories ]; then
  check_advisories "$root"
  exit
fi
[[ $# = 1 && $1 != -* ]] || fail "usage: $0 DIRECTORY, $0 --build amd64|arm64, or $0 --advisories"
[ "$(dpkg --print-architecture)" = amd64 ] || fail "a release is made on Debian on amd64"
for tool in clang:clang llvm-strip:llvm qemu-aarch64:qemu-user ${MINISIGN_KEY:+minisign:minisign}; do
  command -v "${tool%:*}" >/dev/null || fail "${tool%:*} is missing: install ${tool#*:}"
done
[[ -z ${MINISIGN_KEY:-} || -r $MINISIGN_KEY ]] || fail "the key $MINISIGN_KEY is not readable"
[ -n "${DEBEMAIL:-$(git -C "$root" config user.email)}" ] || fail "the .deb needs a maintainer: set DEBFULLNAME and DEBEMAIL"
check_advisories "$root"
install_zig
install_crate about 0.9.3 --features cli
install_crate cyclonedx 0.5.10
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

amd64=${AMD64_BIN:-$(build amd64)}
check_binary "$amd64" X86-64
check_components "$amd64"
arm64=${ARM64_BIN:-$(build arm64)}
check_binary "$arm64" AArch64
fetch_arm64_glibc
report=$("$(realpath "$amd64")" --version | grep -v Arch)
diff - <(qemu-aarch64 -L "$work/arm64" "$arm64" --version | grep -v Arch) <<<"$report" || fail "the binaries are not of one commit"
describe_source "$(sed -n 's/^Git SHA: //p' <<<"$report")"
# Binaries that were built before may be of another commit.
if [ -n "${AMD64_BIN:-}" ]; then check_advisories "$work/source"; fi
NOTICES=$work/notices "$here/build.sh" "$amd64" "$1" "$arm64" "$work/arm64"
if [ -n "${MINISIGN_KEY:-}" ]; then
  minisign -S -s "$MINISIGN_KEY" -m "$1/SHA256SUMS"
else
  echo "SHA256SUMS is not signed: MINISIGN_KEY names no key" >&2
fi
