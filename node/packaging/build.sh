#!/usr/bin/env bash
# Usage: build.sh BINARY DIRECTORY [ARM64_BINARY ARM64_ROOT]
#
# Makes the tarball, the .deb, the OCI image and the Helm chart of a binary for this machine's architecture. It needs Debian or
# Ubuntu, and Go with its module proxy, but not root. The same binary, source and system packages give the same bytes.
#
# release.sh adds a binary for arm64 and a root with its glibc, and sets NOTICES to a directory with the notices and the SBOM.
# publish.sh sets IMAGE_NAME, which names the image and is the chart's default.
set -euo pipefail
shopt -s inherit_errexit
export LC_ALL=C TZ=UTC
umask 022

# The user that the chart and `docker run --user` name.
readonly IMAGE_USER=65532
# kubeadm appends /etcd to a repository. No runtime looks for a name below localhost in a public registry.
readonly IMAGE_NAME=${IMAGE_NAME:-localhost/kuorum/etcd}
readonly NOT_FOR_DISTRIBUTION="These packages lack the third-party notices, and are not for distribution. Use: make release"
readonly GO=${GO:-go}
readonly GZIP_LEVEL=${GZIP_LEVEL:-9}
readonly NOTICES=${NOTICES:-}

fail() {
  echo "make package: $*" >&2
  exit 1
}

check_tools() {
  local tool
  for tool in dpkg-deb:dpkg strip:binutils; do
    command -v "${tool%:*}" >/dev/null || fail "${tool%:*} is missing: on Debian or Ubuntu, install ${tool#*:}"
  done
  command -v "$GO" >/dev/null || fail "the image needs Go, to build etcdctl and etcdutl: run make setup"
  [ -d /usr/share/ca-certificates/mozilla ] || fail "the image needs CA certificates: install ca-certificates"
}

reported() { sed -n "s|^$1: ||p" <<<"$report"; }

# Names the packages after the binary, which may be older than the checkout. The commit's time orders the builds of one version.
read_version() {
  report=$("$binary" --version) || fail "$binary does not run on this machine"
  release=$(reported 'Kuorum Version')
  [ -n "$release" ] || fail "$binary is not Kuorum: its --version names no Kuorum Version"

  commit=$(reported 'Git SHA')
  local suffix=unknown
  if [[ $commit =~ ^([0-9a-f]{7})[0-9a-f]*$ ]]; then
    suffix=g${BASH_REMATCH[1]}
  else
    commit=unknown
    echo "make package: warning: $binary names no commit, so the packages name none" >&2
  fi
  if [ -z "${SOURCE_DATE_EPOCH:-}" ]; then
    SOURCE_DATE_EPOCH=$(commit_time "$commit" || commit_time HEAD || stat --format=%Y "$root/Cargo.toml")
  fi
  export SOURCE_DATE_EPOCH
  version=$release
  [ -n "$NOTICES" ] || version+=+$(date --date="@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S).$suffix
  # kubeadm and etcd's operator read the tag as etcd's semantic version.
  tag=$(reported 'etcd Version')-kuorum.${version/+/.}
}

commit_time() { git -C "$root" log -1 --format=%ct "$1" -- 2>/dev/null; }

archive() { # archive DIRECTORY NAME... writes a tar file that has no trace of this machine or of the time
  tar --create --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner --file=- \
    --directory="$1" "${@:2}"
}

compress() { gzip --no-name "-$GZIP_LEVEL"; }

digest() { sha256sum <"$1" | cut -d ' ' -f 1; }

needed_libraries() { readelf --dynamic "$prefix/bin/kuorum" | grep -oP 'Shared library: \[\K[^]]+'; }

stage_licences() { # stage_licences DIRECTORY
  install -D -m 644 -t "$1" "$root/LICENSE" "$root"/node/console/vendor/LICENSE-* ${NOTICES:+"$NOTICES"/*}
  [ -n "$NOTICES" ] || echo "$NOT_FOR_DISTRIBUTION" >"$1/THIRD-PARTY-NOTICES"
}

# The pages keep their paths, since they link to each other, and `kuorum status` and the alerts name them.
stage_manual() ( # stage_manual DIRECTORY
  cd "$root"
  find README.md node/*.md node/docs plugin-sdk/*.md {plugin-sdk,plugins}/*/README.md -type f -exec install -D -m 644 {} "$1/{}" \;
)

stage() { # stage BINARY fills $prefix with the files that belong in /usr or /usr/local
  local share=$prefix/share
  mkdir -p "$prefix/bin" "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
  # GNU strip knows only this machine's architecture.
  "${system:+llvm-}strip" --remove-section=.comment -o "$prefix/bin/kuorum" "$1"
  chmod 755 "$prefix/bin/kuorum"
  "$binary" completions bash >"$share/bash-completion/completions/kuorum"
  "$binary" completions zsh >"$share/zsh/site-functions/_kuorum"
  "$binary" completions fish >"$share/fish/vendor_completions.d/kuorum.fish"
  "$binary" man "$share/man/man1" >/dev/null
  gzip --no-name -9 "$share"/man/man1/*
  stage_licences "$share/doc/kuorum"
  gzip --no-name -9 <"$root/node/CHANGELOG.md" >"$share/doc/kuorum/changelog.gz"
  stage_manual "$share/doc/kuorum"
}

make_deb() {
  local tree=$work/debian-$architecture libraries name address
  mkdir -p "$tree"
  cp -R "$prefix" "$tree/usr"
  mv "$tree"/usr/share/zsh/{site-functions,vendor-completions}
  install -m 644 "$here/debian/copyright" "$tree/usr/share/doc/kuorum"
  install -D -m 644 -t "$tree/usr/lib/systemd/system" "$here"/systemd/*.service
  install -D -m 644 "$here/systemd/kuorum.default" "$tree/etc/default/kuorum"
  install -D -m 644 "$here/debian/needrestart.conf" "$tree/etc/needrestart/conf.d/kuorum.conf"
  install -D -m 755 -t "$tree/DEBIAN" "$here"/debian/{postinst,prerm,postrm}
  find "$tree/etc" -type f -printf '/etc/%P\n' | sort >"$tree/DEBIAN/conffiles"
  (cd "$tree" && find usr -type f | sort | xargs md5sum >DEBIAN/md5sums)

  libraries="libc6 (>= $(readelf --version-info "$prefix/bin/kuorum" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1))"
  if [[ $(needed_libraries) = *libgcc_s* ]]; then libraries+=", libgcc-s1"; fi
  sed -e "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@LIBRARIES@/$libraries/" \
    -e "s/@SIZE_KIB@/$(($(find "$tree/usr" -type f -exec cat {} + | wc -c) / 1024))/" "$here/debian/control" >"$tree/DEBIAN/control"
  name=${DEBFULLNAME:-$(git -C "$root" config user.name || echo unknown)}
  address=${DEBEMAIL:-$(git -C "$root" config user.email || true)}
  echo "Maintainer: $name${address:+ <$address>}" >>"$tree/DEBIAN/control"
  find "$tree" -exec touch --date="@$SOURCE_DATE_EPOCH" {} +
  dpkg-deb --root-owner-group -Zgzip "-z$GZIP_LEVEL" --build "$tree" "$made/kuorum_${version}_$architecture.deb" >/dev/null
}

# Builds etcd's own tools at the version that the suites use, and adds the licence of each module that is linked into them.
stage_etcd_tools() ( # stage_etcd_tools DIRECTORY
  local licences=$1/usr/share/doc/etcd-tools tools=(go.etcd.io/etcd/etcd{ctl,utl}/v3) modules module source
  cd "$root/tests/tools/oracle"
  export CGO_ENABLED=0 GOARCH=$architecture
  "$GO" build -trimpath -buildvcs=false -gcflags=all=-dwarf=false -ldflags=-s -o "$1/usr/local/bin/" "${tools[@]}"
  modules=$("$GO" list -deps -f '{{with .Module}}{{.Path}} {{.Dir}}{{end}}' "${tools[@]}" | sort -u)
  while read -r module source; do
    find "$source" -maxdepth 1 -type f \( -iname 'licen[sc]e*' -o -iname 'copying*' -o -iname 'notice*' \) \
      -exec install -D -m 644 -t "$licences/$module" {} +
    [ -d "$licences/$module" ] || fail "the Go module $module has no licence file"
  done <<<"$modules"
  # Go's runtime has the same licence. Not every toolchain ships the file.
  install -D -m 644 -t "$licences/go" "$licences/golang.org/x/sys/LICENSE"
)

# Vulnerability scanners read the versions from status.d.
record_package() { # record_package ROOT PACKAGE
  dpkg-query --admindir="$1/var/lib/dpkg" --status "$2" >"$tree/var/lib/dpkg/status.d/${2%:*}"
  install -D -m 644 -t "$tree/usr/share/doc/${2%:*}" "$1/usr/share/doc/${2%:*}/copyright"
}

stage_image() { # stage_image DIRECTORY
  local tree=$1 directory=/lib/x86_64-linux-gnu loader=/lib64/ld-linux-x86-64.so.2 library
  if [ "$architecture" = arm64 ]; then directory=/lib/aarch64-linux-gnu loader=/lib/ld-linux-aarch64.so.1; fi
  mkdir -p "$tree"/{dev,etc/ssl/certs,proc,sys,tmp,usr/local/bin,var/lib/dpkg/status.d}
  chmod 1777 "$tree/tmp"
  cp "$prefix/bin/kuorum" "$tree/usr/local/bin"
  ln -s kuorum "$tree/usr/local/bin/etcd"
  stage_etcd_tools "$tree"
  stage_licences "$tree/usr/share/doc/kuorum"

  install -D -m 755 "$system$loader" "$tree$loader"
  # Before 2.34, glibc loads the last three to resolve a host name.
  for library in $(needed_libraries) lib{nss_files,nss_dns,resolv}.so.2; do
    install -D -m 755 -t "$tree$directory" "$system$directory/$library"
  done
  # Not this machine's bundle, which may have private CAs.
  awk 1 /usr/share/ca-certificates/mozilla/*.crt >"$tree/etc/ssl/certs/ca-certificates.crt"
  record_package "" ca-certificates
  record_package "$system" "libc6:$architecture"
  if [ -f "$tree$directory/libgcc_s.so.1" ]; then record_package "$system" "libgcc-s1:$architecture"; fi
  install -D -m 644 -t "$tree/usr/share/common-licenses" /usr/share/common-licenses/{GPL-2,LGPL-2.1,MPL-2.0}
  install -m 644 /etc/os-release "$tree/etc"

  echo 'hosts: files dns' >"$tree/etc/nsswitch.conf"
  printf '%s\n' root:x:0:0::/:/sbin/nologin "kuorum:x:$IMAGE_USER:$IMAGE_USER::/var/lib/kuorum:/sbin/nologin" >"$tree/etc/passwd"
  printf '%s\n' root:x:0: "kuorum:x:$IMAGE_USER:" >"$tree/etc/group"
}

add_blob() { # add_blob FILE MEDIA_TYPE moves a file into $layout, and prints the fields of its descriptor
  printf '"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %s' "$2" "$(digest "$1")" "$(wc -c <"$1")"
  mv "$1" "$layout/blobs/sha256/$(digest "$1")"
}

# Adds an image of one layer to $layout and $manifests.
#
# The image names no user. kubeadm's manifest and etcd's operator name none either, and their volumes and keys belong to root.
# Like etcd's image it has no entry point, so that a command line may begin with `etcd`.
make_image() {
  local tree=$work/image-$architecture layer config manifest
  mkdir -p "$layout/blobs/sha256" "$work/home/var/lib/kuorum"
  stage_image "$tree"
  archive "$tree" . >"$work/layer.tar"
  archive "$work/home" --owner=$IMAGE_USER --group=$IMAGE_USER ./var/lib/kuorum >"$work/home.tar"
  tar --concatenate --file="$work/layer.tar" "$work/home.tar"
  compress <"$work/layer.tar" >"$work/layer"
  cat >"$work/config" <<END
{
  "created": "$(date --date="@$SOURCE_DATE_EPOCH" +%FT%TZ)",
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "Env": ["PATH=/usr/local/bin"],
    "Cmd": ["/usr/local/bin/kuorum"],
    "WorkingDir": "/var/lib/kuorum",
    "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
    "Labels": {
      "org.opencontainers.image.title": "Kuorum",
      "org.opencontainers.image.version": "$version",
      "org.opencontainers.image.revision": "$commit",
      "org.opencontainers.image.licenses": "Apache-2.0"
    }
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$(digest "$work/layer.tar")"]},
  "history": [{"created": "$(date --date="@$SOURCE_DATE_EPOCH" +%FT%TZ)", "created_by": "make package"}]
}
END
  # Docker without containerd's image store reads this file instead of the index. It has room for one architecture.
  [ -f "$layout/manifest.json" ] || printf '[{"Config": "blobs/sha256/%s", "RepoTags": ["%s"], "Layers": ["blobs/sha256/%s"]}]\n' \
    "$(digest "$work/config")" "$IMAGE_NAME:$tag" "$(digest "$work/layer")" >"$layout/manifest.json"
  config=$(add_blob "$work/config" config.v1+json)
  layer=$(add_blob "$work/layer" layer.v1.tar+gzip)
  printf '{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "config": {%s}, "layers": [{%s}]}\n' \
    "$config" "$layer" >"$work/manifest"
  manifest=$(add_blob "$work/manifest" manifest.v1+json)
  manifests+="${manifests:+, }{$manifest, \"platform\": {\"architecture\": \"$architecture\", \"os\": \"linux\"}}"
}

index_of() { printf '{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": [%s]}\n' "$1"; }

# A name in index.json stands for one blob, so the architectures are in a second index.
make_index() { # make_index NAME
  local names="\"io.containerd.image.name\": \"$IMAGE_NAME:$tag\", \"org.opencontainers.image.ref.name\": \"$tag\""
  index_of "$manifests" >"$work/index"
  index_of "{$(add_blob "$work/index" index.v1+json), \"annotations\": {$names}}" >"$layout/index.json"
  echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
  archive "$layout" blobs index.json manifest.json oci-layout >"$made/$1.oci.tar"
}

make_packages() { # make_packages ARCHITECTURE BINARY [ROOT]
  local architecture=$1 system=${3:-} prefix=$work/kuorum-$version-linux-$1
  [[ $architecture =~ ^(amd64|arm64)$ ]] || fail "packages are made on amd64 and arm64, not on $architecture"
  stage "$2"
  archive "$work" "${prefix##*/}" | compress >"$made/${prefix##*/}.tar.gz"
  make_deb
  make_image
}

make_chart() {
  mkdir "$work/chart"
  cp -R --no-preserve=mode "$here/chart" "$work/chart/kuorum"
  install -m 644 "$root/LICENSE" "$work/chart/kuorum"
  sed -i "s/^version: .*/version: $version/; s/^appVersion: .*/appVersion: $tag/" "$work/chart/kuorum/Chart.yaml"
  sed -i "/^image:/,/^$/s|^  repository: .*|  repository: $IMAGE_NAME|" "$work/chart/kuorum/values.yaml"
  archive "$work/chart" kuorum | compress >"$made/kuorum-$version.tgz"
}

# Replaces the packages of the last run, so that a pattern such as kuorum_*.deb matches one file.
publish() {
  local name
  (cd "$made" && sha256sum kuorum* >SHA256SUMS)
  mkdir -p "$destination"
  if [ -f "$destination/SHA256SUMS" ]; then
    while read -r _ name; do
      if [[ $name =~ ^kuorum[-_][^/]*$ ]]; then rm -f "$destination/$name"; fi
    done <"$destination/SHA256SUMS"
  fi
  rm -f "$destination/SHA256SUMS.minisig"
  mv "$made"/* "$destination"
  echo "The image is $IMAGE_NAME:$tag. In $destination:"
  cut -d ' ' -f 3- "$destination/SHA256SUMS"
}

[[ $# = [24] ]] || fail "usage: $0 BINARY DIRECTORY"
[[ -f $1 && -x $1 ]] || fail "$1 is not an executable file"
[[ $IMAGE_NAME =~ ^[a-z0-9][a-z0-9._:/-]*/etcd$ ]] || fail "IMAGE_NAME is $IMAGE_NAME, but must be in lower case and end in /etcd"
check_tools
binary=$(realpath "$1")
destination=$2
here=$(dirname "$(realpath "$0")")
root=$here/../..
read_version
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
made=$work/made layout=$work/layout manifests=
mkdir "$made"
make_packages "$(dpkg --print-architecture)" "$binary"
if [ $# = 4 ]; then
  make_packages arm64 "$3" "$4"
  make_index "kuorum-$version"
else
  make_index "kuorum-$version-linux-$(dpkg --print-architecture)"
fi
make_chart
if [ -n "$NOTICES" ]; then install -m 644 "$NOTICES/sbom.cdx.json" "$made/kuorum-$version.cdx.json"; fi
publish
[ -n "$NOTICES" ] || echo "$NOT_FOR_DISTRIBUTION" >&2
