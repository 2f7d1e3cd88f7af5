#!/usr/bin/env bash
# Usage: prepare-runner.sh build|test
#
# Installs what `make release` or `make release-test` needs on a machine of .github/workflows/release.yml. It expects Python, and for
# the build also Go. The build needs Debian 12, because only its clang rebuilds the script engine to the recorded bytes.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$(realpath "$0")")/../.."

fail() {
  echo "prepare-runner.sh: $*" >&2
  exit 1
}

install() { # install PACKAGE...
  local as_root=()
  if [ "$(id -u)" != 0 ]; then as_root=(sudo -n); fi
  "${as_root[@]}" apt-get update -qq
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "$@"
}

recorded() { grep -oP "\"compiler\": .*\b$1 \K[0-9.]+" node/crates/plugin-host/script/engine.json; } # recorded rustc|clang

prepare_build() {
  local rust clang version bin=${CARGO_HOME:-$HOME/.cargo}/bin
  rust=$(recorded rustc)
  clang=$(recorded clang)
  # The image gets copies of ca-certificates and libc6, so this also brings their security updates.
  install build-essential ca-certificates clang curl git libc6 llvm qemu-user
  # `make release` would notice this only after its first build, an hour later.
  [ "$(clang -dumpversion)" = "$clang" ] ||
    fail "the script engine was built by clang $clang, but this system has $(clang -dumpversion): use a system that has that version"
  # In a container, the checkout belongs to another user.
  [ -O . ] || git config --global --add safe.directory "$PWD"

  if ! command -v rustup >/dev/null; then
    curl --proto '=https' -fsS https://sh.rustup.rs | sh -s -- -y --no-modify-path --default-toolchain none
    export PATH=$bin:$PATH
    echo "$bin" >>"${GITHUB_PATH:-/dev/null}"
  fi
  for version in $({ echo "$rust" && grep -hoP '"compiler": "rustc \K\S+' node/builtin/*.json; } | sort -u); do
    rustup toolchain install "$version" --profile minimal --target wasm32-unknown-unknown --no-self-update
  done
  echo "RUSTUP_TOOLCHAIN=$rust" >>"${GITHUB_ENV:-/dev/null}"
}

prepare_test() {
  local glibc
  if [ "$(dpkg --print-architecture)" != amd64 ]; then
    install binutils umoci
    return
  fi
  install binutils qemu-user umoci
  glibc=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/glibc")
  # GitHub's runners have conda.
  [ -d "$glibc/conda-meta" ] ||
    "$(command -v micromamba || echo conda)" create -q -y -p "$glibc" --override-channels -c conda-forge sysroot_linux-64=2.28
}

case $* in
build) prepare_build ;;
test) prepare_test ;;
*) fail "usage: $0 build|test" ;;
esac
