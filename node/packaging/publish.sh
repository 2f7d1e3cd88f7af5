#!/usr/bin/env bash
# Usage: publish.sh check                      refuse a tag that can't become a release
#        publish.sh build DIRECTORY            run `make release`, with the image name of this repository
#        publish.sh subjects DIRECTORY         print the digests that the provenance attests
#        publish.sh upload DIRECTORY BUNDLE    fill a draft release, and push the image and the chart
#        publish.sh sdk                        publish the SDK's crates, if CARGO_REGISTRY_TOKEN is set
#        publish.sh finish                     turn the draft into the release
#
# These are the steps of .github/workflows/release.yml. They read the tag, the commit and the repository from GitHub's variables.
# REGISTRY replaces ghcr.io, and CRATES_INDEX the index that `sdk` searches for published versions.
#
# Every step can run again. A second build has other bytes, because it is profile-guided. So `upload` completes the draft before it
# pushes anything, and once the image is in the registry, it continues with the draft's files and ignores a later build.
set -euo pipefail
shopt -s inherit_errexit

readonly REGISTRY=${REGISTRY:-ghcr.io}
readonly CRATES_INDEX=${CRATES_INDEX:-https://index.crates.io}
# The second depends on the first.
readonly CRATES=(plugin-sdk/support plugin-sdk)

fail() {
  echo "${GITHUB_ACTIONS:+::error::}publish.sh: $*" >&2
  exit 1
}

# GitHub shows the warning on the page of the run.
warn() { echo "${GITHUB_ACTIONS:+::warning::}publish.sh: $*" >&2; }

manifest_field() { grep -m 1 -oP "^$2 = \"\K[^\"]+" "$root/$1/Cargo.toml"; } # manifest_field DIRECTORY KEY

digest() { echo "sha256:$(sha256sum <"$1" | cut -d ' ' -f 1)"; }

changelog_section() { awk -v version="$version" '/^## / { inside = $2 == version; next } inside' "$root/node/CHANGELOG.md"; }

check_tag() {
  local component='[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*'
  [ "$tag" = "v$version" ] || fail "the tag is $tag, but Cargo.toml has the version $version: delete the tag, and tag v$version"
  [[ $(changelog_section) = *[![:space:]]* ]] || fail "node/CHANGELOG.md has no section '## $version': add it, and move the tag"
  [[ ${GITHUB_REPOSITORY,,} =~ ^$component/$component$ ]] || fail "$GITHUB_REPOSITORY is no valid image name: rename the repository"
}

# Prints absent, incomplete (a draft that lacks files), draft or published. SHA256SUMS is the last file that a draft gets.
release_state() {
  local release
  if ! release=$(gh release view "$tag" --json isDraft,assets 2>"$work/error"); then
    grep -qx 'release not found' "$work/error" || fail "the release $tag could not be read: $(<"$work/error")"
    echo absent
    return
  fi
  case $(jq -r '"\(.isDraft) \(any(.assets[]; .name == "SHA256SUMS" and .state == "uploaded"))"' <<<"$release") in
  'true false') echo incomplete ;;
  'true true') echo draft ;;
  'false true') echo published ;;
  *) fail "the release $tag was published without packages: delete the release, keep the tag, and run the workflow again" ;;
  esac
}

build() { # build DIRECTORY
  DEBFULLNAME=${DEBFULLNAME:-$(git -C "$root" log -1 --format=%an)} DEBEMAIL=${DEBEMAIL:-$(git -C "$root" log -1 --format=%ae)} \
  IMAGE_NAME=$image make -C "$root" release PACKAGE_DIR="$(realpath -m "$1")"
}

image_json() { tar -xOf "$archive" "$1" | jq -er "$2"; } # image_json FILE FILTER

# Checks that the packages are those of this tag, commit and repository. Sets $archive, $image_tag, $image_digest and $chart.
read_packages() { # read_packages DIRECTORY
  local archives=("$1/kuorum-$version"*.oci.tar) name commit
  archive=${archives[0]} chart=$1/kuorum-$version.tgz
  (cd "$1" && sha256sum --check --strict --quiet SHA256SUMS) || fail "the packages in $1 do not match their SHA256SUMS"
  grep -qF "  kuorum-$version.cdx.json" "$1/SHA256SUMS" || fail "$1 has no SBOM of $version: build the packages with $0 build"
  name=$(image_json index.json '.manifests[0].annotations["io.containerd.image.name"]')
  [ "${name%:*}" = "$image" ] || fail "the packages name the image ${name%:*}, and not $image: build them with $0 build"
  image_tag=${name##*:}
  image_digest=$(image_json index.json '.manifests[0].digest')
  commit=$(image_json "$(image_json manifest.json '.[0].Config')" '.config.Labels["org.opencontainers.image.revision"]')
  [[ $GITHUB_SHA = "$commit"* ]] || fail "the packages of $version are of the commit $commit, but the tag is at $GITHUB_SHA: release a new version"
}

subjects() { # subjects DIRECTORY
  read_packages "$1"
  cat "$1/SHA256SUMS"
  echo "${image_digest#sha256:}  $image"
}

# skopeo and Helm read the same file format. The token stays out of the command lines.
log_in() {
  export REGISTRY_AUTH_FILE=$work/auth.json HELM_REGISTRY_CONFIG=$work/auth.json
  jq -n --arg host "$REGISTRY" '{auths: {($host): {auth: ("\(env.GITHUB_ACTOR):\(env.GH_TOKEN)" | @base64)}}}' >"$work/auth.json"
}

# Writes a manifest to $work/manifest. Only the registry's own answer counts as absence, so that an outage leads to no overwrite.
fetch_manifest() { # fetch_manifest REFERENCE
  skopeo inspect --raw --tls-verify="$has_tls" "docker://$1" >"$work/manifest" 2>"$work/error" && return
  grep -qiE '(manifest|name) unknown' "$work/error" || fail "$1 could not be read: $(<"$work/error")"
  return 1
}

# These two print nothing if the version is not in the registry.
pushed_image() { if fetch_manifest "$image:$image_tag"; then digest "$work/manifest"; fi; }

pushed_chart() { if fetch_manifest "$charts/kuorum:$version"; then jq -r '.layers[0].digest' "$work/manifest"; fi; }

refuse_other_bytes() { # refuse_other_bytes REFERENCE PUSHED_DIGEST DIGEST
  [[ -z $2 || $2 = "$3" ]] || fail "$1 is published as $2, and is not replaced by $3: release a new version"
}

release_notes() {
  local files=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$tag
  # The changelog's links are relative to its directory.
  changelog_section | sed -E "s|\]\(#|](CHANGELOG.md#|g; s|\]\(([^):]+)\)|]($files/node/\1)|g; s|/node/\.\./|/|g"
  cat <<END

### Install

- The image is \`$image:$image_tag\`, with the digest \`$image_digest\`.
- The Helm chart is \`oci://$charts/kuorum\`, version \`$version\`.
- To verify a download, run \`sha256sum --check --ignore-missing SHA256SUMS\` and \`gh attestation verify FILE --repo $GITHUB_REPOSITORY\`.
END
}

create_draft() { # create_draft DIRECTORY BUNDLE
  local bundle=kuorum-$version.sigstore.json files flags=()
  mapfile -t files < <(cut -d ' ' -f 3- "$1/SHA256SUMS")
  cp "$2" "$work/$bundle"
  (cd "$work" && sha256sum "$bundle") | cat "$1/SHA256SUMS" - >"$work/SHA256SUMS"
  release_notes >"$work/notes.md"
  if [[ $version = *-* ]]; then flags=(--prerelease); fi
  gh release create "$tag" --draft --verify-tag --title "Kuorum $version" --notes-file "$work/notes.md" "${flags[@]}"
  gh release upload "$tag" "${files[@]/#/"$1"/}" "$work/$bundle"
  gh release upload "$tag" "$work/SHA256SUMS"
}

upload() { # upload DIRECTORY BUNDLE
  local state old_image old_chart is_kept=false flags=()
  [ -s "$2" ] || fail "the provenance bundle $2 is missing or empty"
  read_packages "$1"
  log_in
  state=$(release_state)
  old_image=$(pushed_image)
  old_chart=$(pushed_chart)
  if [[ $state = published || ($state = draft && -n $old_image) ]]; then
    echo "An earlier run has uploaded the packages of $tag. Continuing with its files."
    gh release download "$tag" --dir "$work/uploaded"
    read_packages "$work/uploaded"
    is_kept=true
  fi
  refuse_other_bytes "$image:$image_tag" "$old_image" "$image_digest"
  refuse_other_bytes "$charts/kuorum:$version" "$old_chart" "$(digest "$chart")"

  if ! $is_kept; then
    [ "$state" = absent ] || gh release delete "$tag" --yes
    create_draft "$1" "$2"
  fi
  if [ -z "$old_image" ]; then
    mkdir "$work/layout"
    tar -xf "$archive" -C "$work/layout"
    skopeo copy --quiet --all --preserve-digests --retry-times=3 --dest-tls-verify="$has_tls" "oci:$work/layout" "docker://$image:$image_tag"
  fi
  $has_tls || flags=(--plain-http)
  [ -n "$old_chart" ] || helm push "${flags[@]}" "$chart" "oci://$charts"
  echo "The image is $image:$image_tag, and the chart is oci://$charts/kuorum $version."
}

# Writes a published crate to $work/published.crate. Returns 1 if the index does not list that version.
fetch_crate() { # fetch_crate NAME VERSION
  local status downloads
  status=$(curl -sSL --retry 3 -o "$work/versions" -w '%{http_code}' "$CRATES_INDEX/${1:0:2}/${1:2:2}/$1") || true
  [ "$status" != 404 ] || return 1
  [ "$status" = 200 ] || fail "$CRATES_INDEX answered with the status $status for $1: run the job again"
  jq -es --arg version "$2" 'any(.vers == $version)' "$work/versions" >/dev/null || return 1
  if ! downloads=$(curl -fsSL --retry 3 "$CRATES_INDEX/config.json" | jq -er .dl) ||
    ! curl -fsSL --retry 3 -o "$work/published.crate" "$downloads/$1/$2/download"; then
    fail "$1 $2 could not be downloaded: run the job again"
  fi
}

# Prints the files in which the published crate differs from this tree's. The two that are left out change with every commit.
crate_differences() ( # crate_differences NAME VERSION
  cargo package --quiet --locked --no-verify --manifest-path "$root/Cargo.toml" --package "$1" --target-dir "$work/target"
  mkdir -p "$work/$1"/{published,tagged}
  cd "$work/$1"
  tar -xf "$work/published.crate" -C published --strip-components=1
  tar -xf "$work/target/package/$1-$2.crate" -C tagged --strip-components=1
  diff --recursive --brief --exclude=.cargo_vcs_info.json --exclude=Cargo.lock published tagged || [ $? = 1 ]
)

publish_sdk() {
  local crate name number differences stale=''
  if [ -z "${CARGO_REGISTRY_TOKEN:-}" ]; then
    warn "the SDK is NOT PUBLISHED, because the secret CARGO_REGISTRY_TOKEN is not set"
    return
  fi
  for crate in "${CRATES[@]}"; do
    name=$(manifest_field "$crate" name)
    number=$(manifest_field "$crate" version)
    if fetch_crate "$name" "$number"; then
      differences=$(crate_differences "$name" "$number")
      if [ -z "$differences" ]; then
        echo "$name $number is published already, with the same content."
        continue
      fi
      echo "$differences" >&2
      warn "$name $number is published already, with OTHER CONTENT, and is skipped: raise the version in $crate/Cargo.toml for the next release"
      stale=$name
    elif [ -n "$stale" ]; then
      warn "$name $number is NOT PUBLISHED, because its users would get the other content of $stale"
    else
      cargo publish --locked --manifest-path "$root/Cargo.toml" --package "$name"
    fi
  done
}

finish() {
  local state
  state=$(release_state)
  case $state in
  draft) gh release edit "$tag" --draft=false ;;
  published) echo "$tag is published already." ;;
  *) fail "the draft of $tag is $state: run $0 upload" ;;
  esac
}

require() { # require VARIABLE...
  local name
  for name in "$@"; do [ -n "${!name:-}" ] || fail "the variable $name is not set"; done
}

[[ "${1:-} $#" =~ ^((check|sdk|finish)\ 1|(build|subjects)\ 2|upload\ 3)$ ]] ||
  fail "usage: $0 check | build DIRECTORY | subjects DIRECTORY | upload DIRECTORY BUNDLE | sdk | finish"
require GITHUB_REF_NAME GITHUB_REPOSITORY GITHUB_SHA
root=$(realpath "$(dirname "$(realpath "$0")")/../..")
tag=$GITHUB_REF_NAME
version=$(manifest_field . version)
# kubeadm appends /etcd to a repository, and Helm appends the chart's name.
image=$REGISTRY/${GITHUB_REPOSITORY,,}/etcd
charts=$REGISTRY/${GITHUB_REPOSITORY,,}/charts
has_tls=true
if [[ $REGISTRY =~ ^127\.0\.0\.1:[0-9]+$ ]]; then has_tls=false; fi
export GH_REPO=$GITHUB_REPOSITORY
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

check_tag
case $1 in
check)
  release_state >/dev/null
  echo "$tag can be released."
  ;;
build) build "$2" ;;
subjects) subjects "$2" ;;
upload)
  require GITHUB_SERVER_URL GITHUB_ACTOR GH_TOKEN
  upload "$2" "$3"
  ;;
sdk) publish_sdk ;;
finish) finish ;;
esac
