#!/usr/bin/env bash
# Usage: pods-test.sh TOOLS KUBERNETES [ARGUMENT...]
#
# Installs what one-node.sh needs into the directory TOOLS, and runs tests/suites/deployment/pods.py with the arguments. KUBERNETES is a
# directory with Kubernetes' programs, or `prebuilt` for conda-forge's. It exits with 77 if this machine can't run a node.
set -euo pipefail
shopt -s inherit_errexit

tools=$(realpath -m "$1")
kubernetes=$2
here=$(dirname "$(realpath "$0")")

cannot() {
  echo "pods-test: $1" >&2
  exit 77
}

install_from_conda() { # install_from_conda NAME PACKAGE...
  [ ! -f "$tools/$1/complete" ] || return 0
  command -v micromamba >/dev/null || return 1
  rm -rf "${tools:?}/$1"
  micromamba create -q -y -p "$tools/$1" -c conda-forge "${@:2}" >&2 && touch "$tools/$1/complete"
}

# The runtime is unpacked and not installed. Its package would start a service, and conflicts with Docker's.
unpack_runtime() (
  [ ! -f "$tools/runtime/complete" ] || return 0
  command -v apt-get >/dev/null || cannot "the node needs Debian or Ubuntu"
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends iptables iproute2 libseccomp2 >&2
  downloads=$(mktemp -d)
  trap 'rm -rf "$downloads"' EXIT
  cd "$downloads" && chmod 777 .
  apt-get download -qq containerd runc containernetworking-plugins
  for package in *.deb; do dpkg-deb --extract "$package" "$tools/runtime"; done
  touch "$tools/runtime/complete"
)

[ "$(id -u)" = 0 ] || cannot "the node needs root"
[ -d /sys/fs/cgroup/memory ] || cannot "the node needs cgroup v1"
mkdir -p "$tools"
if [ "$kubernetes" = prebuilt ]; then
  install_from_conda kubernetes kubernetes-server kubernetes-client || cannot "micromamba is missing, or can't get Kubernetes from conda-forge"
  kubernetes=$tools/kubernetes/bin
fi
install_from_conda coredns coredns || GOBIN=$tools/coredns/bin go install github.com/coredns/coredns@v1.12.4
unpack_runtime

export PATH=$kubernetes:$tools/coredns/bin:$tools/runtime/usr/bin:$tools/runtime/usr/sbin:$PATH:/usr/sbin:/sbin:$tools
export CNI_PLUGINS=$tools/runtime/usr/lib/cni
exec "$here/../suites/deployment/pods.py" "${@:3}"
