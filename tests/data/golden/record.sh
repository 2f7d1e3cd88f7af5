#!/usr/bin/env bash
# Has a release write its golden data, and records its answers: record.sh BINARY NAME [FEATURE_THAT_IT_LACKS]...
# README.md explains the result. Needs `make oracle`, strace, and the ports 23791 to 23795.
set -euo pipefail

if (($# < 2)); then
  echo "usage: $0 BINARY NAME [users] [quota] [backups] [recordings] [takeover] [value-files] [level-4] [interrupted]" \
    "[set-aside] [tail] [undo] [restored-backups] [held-history] [failover] [quota-alarm] [plugin-state] [medium-values]" >&2
  exit 2
fi
golden=$(realpath "$(dirname "$0")")
binary=$(realpath "$1")
release=$golden/releases/$2
lacks=" ${*:3} "
PATH=${KUORUM_ORACLE_DIR:-${CARGO_TARGET_DIR:-$golden/../../../target}/oracle}:$PATH
export ETCDCTL_ENDPOINTS=127.0.0.1:23791 KUORUM_ENDPOINTS=127.0.0.1:23791 ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s

# A key pair for tests only.
recipient=age1685cczupfsq94unkf7q6kfxp4luxh9khpgrj5rvt4ufe2p2afemq9cv5p5
identity=AGE-SECRET-KEY-1T2KMTHSPJ5377PZMVN8HDVK7ECH0RSLYE0GT4FSRJ4QELCGT0XKSUWYLZW
# The history is compacted at this revision.
compacted=5

mkdir -p "$golden/releases"
mkdir "$release"
scratch=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$scratch"' EXIT
trap 'tail -n 20 "$scratch/log" >&2' ERR
set -o errtrace

has() { [[ $lacks != *" $1 "* ]]; }
kuorum() { "$binary" "$@"; }

# Waits up to a minute for a command to succeed.
await() {
  for _ in {1..300}; do
    if "$@" >/dev/null 2>&1; then return; fi
    sleep 0.2
  done
  "$@"
}

# begin TRANSCRIPT enters an empty directory. All paths are relative, so that none of this machine gets into the data.
begin() {
  model=$golden/releases/level-3/$1.txt
  cd "$(mktemp -d -p "$scratch")"
  unset ETCDCTL_USER KUORUM_USER
}

# start PROGRAM [FLAG]...
start() {
  local client=http://$ETCDCTL_ENDPOINTS peer=http://127.0.0.1:$((${ETCDCTL_ENDPOINTS#*:} + 1))
  "$1" --name n1 --data-dir data --listen-client-urls "$client" --advertise-client-urls "$client" --listen-peer-urls "$peer" \
    --initial-advertise-peer-urls "$peer" --initial-cluster "n1=$peer" --bcrypt-cost 4 "${@:2}" 2>>"$scratch/log" &
  member=$!
  await etcdctl get ready
}

# stop SIGNAL
stop() {
  kill "-$1" "$member"
  wait "$member" || true
}

# pack NAME FILE... turns preallocated space into holes. It keeps file times to the nanosecond, which a takeover compares.
pack() {
  local copy
  copy=$(mktemp -d -p "$scratch")
  cp --archive --sparse=always "${@:2}" "$copy"
  tar --create --directory "$copy" --format=posix --pax-option=delete=atime,delete=ctime --sparse --sort=name \
    --owner=0 --group=0 --numeric-owner --exclude='member/plugins/*' "${@:2}" | gzip -9n >"$release/$1.tar.gz"
}

post() { curl --silent --show-error --fail "http://$ETCDCTL_ENDPOINTS/v3/$1" --data "${@:2}"; }

# grant TTL PATTERN reuses the lease id from the matching line of the model transcript, so that releases give equal answers.
grant() {
  local id token=
  id=$(grep -m 1 "$2" "$model" | grep -oE '[0-9]{10,}')
  if [[ -v ETCDCTL_USER ]]; then token=$(post auth/authenticate '{"name":"root","password":"root"}' | grep -oP '"token":"\K[^"]+'); fi
  post lease/grant "{\"TTL\":$1,\"ID\":\"$id\"}" --header "Authorization:$token" >&2 && printf '%x\n' "$id"
}

revision() { etcdctl get ready --write-out fields | sed -n 's/^"Revision" : //p'; }

# The first part of the history: versions, a tombstone before the compaction and one after it, leases and users.
write_early() {
  etcdctl put app/a 1
  etcdctl put gone 1
  etcdctl del gone
  etcdctl put app/a 2
  lease=$(grant 3600 ttl=3600)
  etcdctl put app/leased 1 --lease "$lease"
  etcdctl put $'bytes\xff' $'\x01\xfe'
  etcdctl del app/a
  etcdctl compact --physical "$compacted"
  if has users; then
    etcdctl user add root:root
    etcdctl user grant-role root root
    etcdctl user add alice:old
    etcdctl role add app
    etcdctl role grant-permission app readwrite app/ --prefix
    etcdctl user grant-role alice app
    etcdctl auth enable
    export ETCDCTL_USER=root:root KUORUM_USER=root:root
  fi
}

# A plugin in force with a revision before it, and a quota.
write_policies() {
  for config in '{}' '{"second":true}'; do
    kuorum plugin load "$golden/c-guard.wasm" --config-json "$config" --wait 600
    kuorum plugin activate c-guard
  done
  if has quota; then kuorum quota set 64MiB; fi
}

# The second part: a key that comes back, a transaction, a revoked lease, a lease without keys, and changes to users.
write_late() {
  etcdctl put app/a 3
  printf 'value("app/a") = "3"\n\nput app/a 4\nput shared 1 --lease %s\n\n\n' "$lease" | etcdctl txn
  local revoked
  revoked=$(grant 600 revoked=)
  etcdctl put revoked 1 --lease "$revoked"
  etcdctl lease revoke "$revoked"
  grant 7200 ttl=7200
  if has users; then
    etcdctl user passwd alice --interactive=false <<<new
    etcdctl role grant-permission app read shared
  fi
  etcdctl put app/empty ''
}

# The functions below print steps of a transcript.

log_in() { if has users; then echo 'login root root'; fi; }

# The running member's hash is noted as the answer, so that the release cannot record a loss of its own as correct.
ask_hash() {
  echo 'hash 0'
  etcdctl endpoint hashkv --write-out fields | sed -n 's/^"Hash" : /    /p'
}

# Asks for all that the running member holds now.
ask_data() {
  local last
  last=$(revision)
  log_in
  seq -f 'keys %.0f' $((compacted - 1)) $((last + 1))
  printf '%s\n' "events $compacted" "hash $((compacted + 1))" "$(ask_hash)" leases
  if has users; then echo users; fi
}

ask_policies() {
  echo 'put long 1025'
  echo 'kuorum plugin inspect c-guard --output json -> /policy_epoch' /plugin/{current,previous}/{revision,mode,config,sha256}
  if has quota; then echo 'kuorum quota show --output json -> /is_set /quota_bytes'; fi
}

# ask_to_write [FLAGS] restarts the member with these flags.
ask_to_write() {
  if has users; then
    printf '%s\n' 'login alice new' 'get shared' 'put shared 1' 'get gone' 'put app/b 1' 'login root root'
  fi
  printf '%s\n' 'put app/a 5' "revoke $((16#$lease))" stop "start${1:+ $1}"
  log_in
  printf '%s\n' 'keys 0' 'hash 0' leases
}

ask_directory() {
  printf '%s\n' start "$(ask_data)" members "$(ask_policies)" "$(ask_to_write)" "$(ask_policies)"
}

restore() { echo "kuorum snapshot restore $* --data-dir data"; }

# transcript NAME STEPS...
transcript() { printf '%s\n' "${@:2}" >"$release/$1.txt"; }

# The functions below write the data of the release.

# A restart and a defragmentation put the early part into the engine's tables. The late part is not flushed.
one_member() {
  begin killed
  local flags=()
  if has backups; then mkdir backups && flags=(--backup-dir backups); fi
  start "$binary" "${flags[@]}"
  write_early
  write_policies
  etcdctl defrag
  if has backups; then kuorum backup now --full; fi
  stop TERM
  start "$binary" "${flags[@]}"
  write_late
  local steps
  steps=$(ask_directory)
  stop KILL
  pack killed data
  transcript killed 'unpack killed' "$steps"
  transcript wal-alone 'unpack killed' 'remove data/member/store' "$steps"

  start "$binary" "${flags[@]}"
  if has backups; then snapshot_and_backups; fi
  stop TERM
  pack stopped data
  transcript stopped 'unpack stopped' "$steps"
  if has backups; then pack backups backups; fi
}

snapshot_and_backups() {
  kuorum snapshot save snapshot.db
  pack snapshot snapshot.db
  transcript snapshot 'unpack snapshot' "$(restore snapshot.db)" start "$(ask_data)" "$(ask_to_write)"
  kuorum backup now
  transcript backups 'unpack backups' 'kuorum backup verify backups --output json -> /revision /hash /totalKey' \
    "$(restore --from backups)" start "$(ask_data)" stop \
    'remove data' "$(restore --from backups --revision $(($(revision) - 2)))" start "$(log_in)" 'keys 0' 'hash 0' leases
  transcript backups-continued 'unpack stopped' 'unpack backups' 'start --backup-dir backups' "$(log_in)" 'put app/a 5' \
    'kuorum backup now' stop 'remove data' "$(restore --from backups --revision $(($(revision) + 1)))" \
    start "$(log_in)" 'keys 0' 'hash 0' leases
}

encrypted_backups() {
  begin encrypted-backups
  mkdir backups
  start "$binary" --backup-dir backups --backup-recipients "$recipient"
  write_early
  kuorum backup now --full
  write_late
  kuorum backup now
  transcript encrypted-backups 'unpack encrypted-backups' "$(restore --from backups --identity key.txt)" start "$(ask_data)"
  stop TERM
  echo "$identity" >key.txt
  pack encrypted-backups backups key.txt
}

recording() {
  begin killed
  start "$binary"
  write_early
  write_policies
  "$binary" plugin record --out recording --kv-read app/ 2>said &
  local recorder=$! replay='kuorum plugin replay recording --output json --new'
  await grep recording said
  write_late
  if etcdctl put long "$(printf '%1025s' '')"; then false; fi
  await grep long recording
  kill -INT "$recorder"
  wait "$recorder"
  stop TERM
  pack recording recording
  transcript recording 'unpack recording' "$replay golden/c-guard.wasm -> /compared /differ" \
    "$replay golden/tiny-admission.wasm --config-json {\"value_bytes_max\":0} -> /question /user /unix_ms /old /new /compared /differ"
}

# A second member joins after the log was cut, and then remains alone.
raft_snapshot() {
  begin raft-snapshot
  local flags=(--snapshot-count 5 --snapshot-catchup-entries 1 --strict-reconfig-check=false) first first_id
  ETCDCTL_ENDPOINTS=127.0.0.1:23793 KUORUM_ENDPOINTS=127.0.0.1:23793
  start "$binary" "${flags[@]}" --data-dir first --name n0 --initial-cluster n0=http://127.0.0.1:23794
  first=$member first_id=$(etcdctl member list | cut -d , -f 1)
  write_early
  write_policies
  # The log is cut after a checkpoint.
  sleep 7
  etcdctl member add n1 --peer-urls http://127.0.0.1:23792
  ETCDCTL_ENDPOINTS=127.0.0.1:23791 KUORUM_ENDPOINTS=127.0.0.1:23791
  start "$binary" --initial-cluster n0=http://127.0.0.1:23794,n1=http://127.0.0.1:23792 --initial-cluster-state existing \
    --strict-reconfig-check=false
  test -f data/member/current
  await etcdctl member remove "$first_id"
  wait "$first" || true
  await etcdctl get ready
  write_late
  transcript raft-snapshot 'unpack raft-snapshot' "$(ask_directory)"
  stop KILL
  pack raft-snapshot data
}

takeover() {
  begin takeover
  start etcd
  write_early
  stop TERM
  start "$binary"
  write_policies
  write_late
  transcript takeover 'unpack takeover' "$(ask_directory)"
  stop TERM
  pack takeover data
}

# A copy from a garbage collection, an appended file, and a value that only the WAL vouches for. Digits compress, and base64 does not.
value_files() {
  begin value-files
  start "$binary"
  await test -f data/member/store/values/converted
  for _ in 1 2 3; do head -c 1536 /dev/urandom | base64 --wrap 0 | etcdctl put copied; done
  etcdctl put compressed "$(printf '%02048d' 1)"
  etcdctl compact --physical "$(revision)"
  etcdctl defrag
  ls data/member/store/values/copy-*
  head -c 1536 /dev/urandom | base64 --wrap 0 | etcdctl put appended
  stop TERM
  start "$binary"
  etcdctl put replayed "$(printf '%02048d' 2)"
  transcript value-files 'unpack value-files' start 'get '{copied,compressed,appended,replayed} "$(ask_hash)"
  stop KILL
  pack value-files data
}

# A plugin under another name, a withdrawn load, a script, and the replicated catalog of backups.
level_4() {
  begin killed
  mkdir backups
  start "$binary" --backup-dir backups
  write_early
  kuorum backup now
  kuorum plugin load "$golden/c-guard.wasm" --as renamed --wait 600
  kuorum plugin activate renamed
  if kuorum plugin load "$golden/admission-guard.wasm" --config-json '{"unknown":1}' --wait 600; then false; fi
  printf '%s\n' '/* kuorum' 'name = "script"' 'kind = "admission"' 'admission.match = [{ ops = ["put"], prefix = "" }]' '*/' \
    'export function check() {}' >script.js
  # An unoptimized build compiles the script engine for minutes. The script is stored before that.
  kuorum plugin load script.js --wait 1 || true
  write_late
  kuorum backup now --full
  local inspect=(/policy_epoch /plugin/{current,previous,candidate}/{revision,mode,config,sha256})
  local steps=("$(ask_data)" 'put long 1025' "kuorum plugin inspect "{renamed,admission-guard,script}" --output json -> ${inspect[*]}")
  stop KILL
  # Without the member's own notes, only the catalog knows that all but the first backup are missing.
  local entries=(backups/*)
  rm -r data/member/backup "${entries[@]:1}"
  pack level-4 data backups
  transcript level-4 'unpack level-4' 'start --backup-dir backups' "${steps[@]}" 'kuorum backup now' \
    'kuorum backup list --output json -> /targetLost'
}

# backup_tail NAME [FLAG]... has a full backup, and the late part in pieces only. A member then continues that tail.
backup_tail() {
  begin killed
  mkdir backups
  local flags=(--backup-dir backups --backup-tail-interval 1s "${@:2}") from='--from backups --identity key.txt'
  echo "$identity" >key.txt
  start "$binary" "${flags[@]}"
  write_early
  kuorum backup now --full
  write_late
  await compgen -G "backups/*-r$(revision)-tail-*/meta.json"
  sleep 2
  local before_last=$(($(revision) - 1)) next=$(($(revision) + 1))
  transcript "$1" "unpack $1" 'remove data' "$(restore "$from")" start "$(ask_data)" stop \
    'remove data' "$(restore "$from --revision $before_last")" start "$(log_in)" 'keys 0' 'hash 0' leases
  transcript "$1-continued" "unpack $1" "start ${flags[*]}" "$(log_in)" 'put app/a 5' 'kuorum backup now' stop \
    'remove data' "$(restore "$from --revision $next")" start "$(log_in)" 'keys 0' 'hash 0' leases
  stop KILL
  pack "$1" data backups key.txt
}

# A restore has created, overwritten and deleted a key. Only its journal shows that a client has put app/foreign back.
undo_journal() {
  begin killed
  start "$binary"
  for key in created overwritten foreign; do etcdctl put "app/$key" past; done
  local restore planned words
  restore="keys restore --prefix app/ --revision $(revision) --overwrite --delete-new"
  etcdctl del app/created
  etcdctl del app/foreign
  etcdctl put app/overwritten later
  etcdctl put app/deleted later
  planned=$(revision)
  etcdctl put app/foreign past
  read -ra words <<<"$restore --planned-at $planned --yes"
  XDG_CACHE_HOME=$PWD/cache kuorum "${words[@]}"
  transcript undo-journal 'unpack undo-journal' 'touch cache/kuorum/restores' start 'keys 0' \
    "kuorum ${words[*]} --reverse" 'keys 0'
  stop TERM
  pack undo-journal data cache
}

cluster_id() { kuorum status --output json | grep -oP '"cluster_id":"\K[^"]+'; }

# One target has the backups of a cluster that has deleted keys, and those of its successor: a full backup and a tail.
restored_backups() {
  begin killed
  mkdir backups
  local flags=(--backup-to backups --backup-tail-interval 1s) compacted=$compacted key first second
  start "$binary" "${flags[@]}"
  write_early
  for key in a b c; do etcdctl put "deleted/$key" "$key"; done
  kuorum backup now --full
  write_late
  first=("$(restore --from backups --cluster "$(cluster_id)" --revision "$(revision)")" start "$(ask_data)")
  etcdctl del deleted/ --prefix
  etcdctl put app/last 1
  kuorum backup now
  stop TERM
  rm -r data

  start "$binary" "${flags[@]}" --restore-from backups --notify-clients
  compacted=$(revision)
  await compgen -G "backups/*-r$compacted-full/meta.json"
  etcdctl put app/successor 1
  await compgen -G "backups/*-r$(revision)-tail-*/meta.json"
  etcdctl del app/last
  second=("$(restore --from backups --cluster "$(cluster_id)" --revision "$(revision)")" start "$(ask_data)")
  etcdctl put app/successor 2
  await compgen -G "backups/*-r$(revision)-tail-*/meta.json"
  sleep 2
  transcript restored-backups 'unpack restored-backups' 'remove data' "$(restore --from backups)" start "$(ask_data)"
  transcript restored-backups-by-cluster 'unpack restored-backups' 'remove data' "${first[@]}" stop 'remove data' "${second[@]}"
  transcript restored-backups-continued 'unpack restored-backups' "start ${flags[*]}" "$(log_in)" 'put app/a 5' \
    'kuorum backup now' stop 'remove data' "$(restore --from backups --revision $(($(revision) + 1)))" \
    start "$(log_in)" 'keys 0' 'hash 0' leases
  stop KILL
  pack restored-backups data backups
}

# A compaction plugin is off. Once it is removed, --accept-loss succeeds only while its history is held, and so only once.
held_history() {
  begin killed
  local flag=--auto-compaction-retention=1s accept='kuorum plugin off tiny-compaction --accept-loss' steps
  start "$binary"
  write_early
  kuorum plugin load "$golden/tiny-compaction.wasm" --config-json '{"revisions":1000}' --wait 600
  kuorum plugin activate tiny-compaction
  write_late
  kuorum plugin off tiny-compaction
  stop TERM
  start "$binary" "$flag"
  sleep 3
  etcdctl get ready --rev "$compacted"
  steps=("start $flag" "$(ask_data)" 'kuorum plugin inspect tiny-compaction --output json -> /plugin/current/mode'
    'kuorum plugin remove tiny-compaction' "$accept" "$accept")
  stop TERM
  pack held-history data
  transcript held-history 'unpack held-history' "${steps[@]}"
  transcript held-history-wal-alone 'unpack held-history' 'remove data/member/store' "${steps[@]}"
}

# The quota has raised NOSPACE. A higher quota ends the alarm only if the store still records that cause.
quota_alarm() {
  begin killed
  start "$binary" --quota-backend-bytes 1048576
  etcdctl put app/a 1
  if printf '%01100000d' 1 | etcdctl put too-large; then false; fi
  etcdctl alarm list | grep NOSPACE
  stop TERM
  pack quota-alarm data
  transcript quota-alarm 'unpack quota-alarm' 'start --quota-backend-bytes 1048576' 'put app/a 5' \
    'kuorum quota set 64MiB' 'put app/a 5'
}

# The kinds of plugin that have a state.
stateful=(compaction quota backup-schedule)

# collector KIND FUNCTION PLAN enforces a script whose state lists the tags that it was configured with.
collector() {
  cat >"$1.js" <<END
/* kuorum
name = "$1"
kind = "$1"
*/
export function $2({ state = [] }, { tag }) {
  return { $3, state: [...new Set([...state, tag])], nextCallInMs: 1000 };
}
END
  # An unoptimized build compiles the script engine for minutes.
  kuorum plugin load "$1.js" --config-json '{"tag":"first"}' --wait 600
  kuorum plugin activate "$1"
  await has_tag "$1" first
}

has_tag() { kuorum plugin inspect "$1" --output json | grep -P "\"state\":\[[^]]*\"$2\""; }

# add_tag TAG makes a new revision of each collector, and waits for its state.
add_tag() {
  local kind
  for kind in "${stateful[@]}"; do
    kuorum plugin configure "$kind" --config-json "{\"tag\":\"$1\"}"
    await has_tag "$kind" "$1"
  done
}

# ask_states STATE CHANGES notes the answer too, so that the release cannot record a lost state as correct.
ask_states() {
  local kind
  for kind in "${stateful[@]}"; do
    echo "kuorum plugin inspect $kind --output json ->" /plugin/states/0/{kind,state,changes}
    printf '    %s\n' 'exit code 0' "/plugin/states/0/kind=\"$kind\" /plugin/states/0/state=$1 /plugin/states/0/changes=$2"
  done
}

# A plugin that has lost its state can't compute the earlier tags again. The full backup has two tags, and the increment the third.
plugin_state() {
  begin killed
  mkdir backups
  start "$binary" --backup-dir backups
  etcdctl put app/a 1
  collector compaction planCompaction "reason: 'idle'"
  collector quota evaluate "alarm: 'none'"
  collector backup-schedule planBackup "action: 'none'"
  add_tag second
  kuorum backup now --full
  local full two three
  full=$(revision) two=$(ask_states '["first","second"]' 2) three=$(ask_states '["first","second","third"]' 3)
  etcdctl put app/a 2
  add_tag third
  etcdctl put app/a 3
  kuorum backup now
  kuorum snapshot save snapshot.db
  stop TERM
  pack plugin-state data backups snapshot.db
  # A rollback returns to the state that the previous revision has left.
  transcript plugin-state 'unpack plugin-state' start "$three" 'kuorum plugin rollback quota' \
    'kuorum plugin inspect quota --output json -> /plugin/states/0/state' \
    '    exit code 0' '    /plugin/states/0/state=["first","second"]'
  transcript plugin-state-wal-alone 'unpack plugin-state' 'remove data/member/store' start "$three"
  transcript plugin-state-snapshot 'unpack plugin-state' 'remove data' "$(restore snapshot.db)" start "$three"
  transcript plugin-state-backups 'unpack plugin-state' 'remove data' "$(restore --from backups)" start "$three" stop \
    'remove data' "$(restore --from backups --revision "$full")" start "$two"
}

# put_medium KEY BYTES writes a value that looks random, and is the same in every release. It begins with the key in brackets.
put_medium() {
  local block
  for block in {1..32}; do sha512sum <<<"$1 $block"; done | cut -c -128 | tr a-f A-F | basenc --base16 --decode >noise
  { printf '[%s]' "$1" && head -c $(($2 - ${#1} - 2)) noise; } | etcdctl put "$1"
}

is_in_value_file() { grep --quiet --recursive --fixed-strings "[$1]" data/member/store/values; }

# Medium values in a table, in the copy from a garbage collection, in an appended file, and one that only the WAL vouches for.
# A learner that never starts is the peer that value files require. The transcripts then collect garbage among the values.
medium_values() {
  begin killed
  start "$binary"
  await test -f data/member/store/values/converted
  put_medium table 1024
  etcdctl member add n0 --learner --peer-urls unix://n0:0
  for _ in 1 2 3; do put_medium copied 768; done
  etcdctl compact --physical "$(revision)"
  etcdctl defrag
  ls data/member/store/values/copy-*
  for _ in 1 2; do put_medium appended 2047; done
  stop TERM
  start "$binary"
  put_medium replayed 1024
  local key hash last
  hash=$(ask_hash) last=$(revision)
  stop KILL
  for key in copied appended replayed; do is_in_value_file "$key"; done
  if is_in_value_file table; then false; fi
  pack medium-values data
  # A hash does not read the value files, so only `keys` shows that the values are there.
  transcript medium-values 'unpack medium-values' start "$hash" "compact $last" defragment stop start 'keys 0'
  transcript medium-values-wal-alone 'unpack medium-values' 'remove data/member/store' start "$hash"
}

# The members below call each other at Unix sockets, so a transcript needs no fixed port.

# flags NAME MEMBER... prints the flags of a member of that cluster.
flags() {
  local name cluster=()
  for name in "${@:2}"; do cluster+=("$name=unix://$name:0"); done
  echo --name "$1" --data-dir "${1/n1/data}" --listen-peer-urls "unix://$1:0" --initial-advertise-peer-urls "unix://$1:0" \
    --initial-cluster "$(IFS=, && echo "${cluster[*]}")"
}

# launch PORT FLAGS starts a member, and does not wait for it.
launch() {
  local client=http://127.0.0.1:$1 words
  read -ra words <<<"$2"
  "$binary" --listen-client-urls "$client" --advertise-client-urls "$client" "${words[@]}" 2>>"$scratch/log" &
  member=$!
}

# The standby n1 is forced while it lacks a write of the voter n0. Then n0 returns, and learns that it is dropped.
failover() {
  begin killed
  local voter back standby other whole force='--force-new-cluster --notify-clients' compacted=$compacted
  voter="$(flags n0 n0) --auto-join"
  back="$(flags n0 n0 n1) --auto-join"
  standby="$(flags n1 n0 n1) --auto-join --standby"
  launch 23791 "$voter" && other=$member
  await etcdctl get ready
  write_early
  launch 23793 "$standby"
  await test -f data/member/standby
  write_late
  ETCDCTL_ENDPOINTS=127.0.0.1:23793 await etcdctl get ready --consistency s --rev "$(revision)"
  stop TERM
  pack standby data
  transcript standby 'unpack standby' "start $standby $force" 'keys 0' "keys $(revision)" leases members
  etcdctl put app/only-voter 1
  whole=('remove data' "$(restore salvaged.db)" start "$(ask_data)")
  member=$other stop KILL

  launch 23791 "$standby $force" && other=$member
  await etcdctl get ready
  compacted=$(revision)
  etcdctl put app/after-failover 1
  etcdctl del app/empty
  launch 23793 "$voter"
  await test -f n0/member/dropped
  stop TERM
  transcript failover 'unpack failover' "start $standby" "$(ask_data)" members "$(ask_to_write "$standby")"
  transcript failover-voter 'unpack failover' 'exists n0/member/dropped' 'kuorum snapshot salvage salvaged.db --data-dir n0' \
    "${whole[@]}"
  transcript failover-come-back 'unpack failover' "peer $standby" await-peers "kuorum member rebuild $back" "start $back" \
    'await app/a' 'keys 0' "$(ask_hash)" 'exists n0/member/'{dropped,set-aside-1}
  member=$other stop TERM
  pack failover data n0
}

# The functions below leave work unfinished.

# interrupt CALLS NUMBER PATH ARGUMENTS runs the binary, and kills it before that call with that path. An empty path means any.
interrupt() {
  local words paths=() status=0 deadline=$((SECONDS + 120))
  read -ra words <<<"$4"
  # strace compares paths as text, and later releases reach a file through a descriptor of a directory above it.
  if [[ $3 ]]; then paths=("--trace-path=$3" --trace-path=/proc/self/fd/{3..99}/{"${3#data/}","${3#data/member/}","${3##*/}"}); fi
  # A member that the quorum needs would outlast a SIGTERM.
  timeout --signal KILL 120 strace --follow-forks --output /dev/null --quiet=all "${paths[@]}" --trace "$1" \
    --inject "$1:signal=KILL:when=$2" "$binary" "${words[@]}" 2>>"$scratch/log" || status=$?
  ((status == 128 + 9 && SECONDS < deadline))
}

# The steps after which a member must have finished its work, and have all data.
ask_finished() {
  printf '%s\n' 'await app/a' 'keys 0' "$(ask_hash)" leases 'put app/a 5' 'exists data/member/'{rebuilding,restoring}
}

# A member joins by --auto-join, after the log was cut. It is killed before it has a WAL, and before it uses the Raft snapshot.
interrupted_join() {
  begin killed
  local first joiner steps stage
  first="$(flags n0 n0) --auto-join --snapshot-count 5 --snapshot-catchup-entries 1"
  joiner="$(flags n1 n0 n1) --auto-join"
  launch 23791 "$first"
  await etcdctl get ready
  write_early
  write_late
  steps=$(ask_finished)
  # The log is cut after a checkpoint.
  sleep 7
  local clients='--listen-client-urls http://127.0.0.1:23793 --advertise-client-urls http://127.0.0.1:23793'
  interrupt open,openat 1 data/member/wal/0.tmp "$joiner $clients"
  grep member data/member/rebuilding
  stop KILL
  pack interrupted-join-added data n0
  launch 23791 "$first"
  interrupt rename,renameat,renameat2 1 data/member/current.tmp "$joiner $clients"
  stop KILL
  pack interrupted-join-received data n0
  for stage in added received; do
    transcript "interrupted-join-$stage" "unpack interrupted-join-$stage" "peer $first" "start $joiner" "$steps"
  done
}

# three_members starts a cluster with data, and stops n1.
three_members() {
  begin killed
  launch 23791 "$(flags n0 n0 n1 n2)" && peers=("$member")
  launch 23793 "$(flags n2 n0 n1 n2)" && peers+=("$member")
  launch 23795 "$(flags n1 n0 n1 n2)"
  ETCDCTL_ENDPOINTS=127.0.0.1:23795 await etcdctl get ready
  write_early
  write_late
  steps=$(ask_finished)
  ETCDCTL_ENDPOINTS=127.0.0.1:23795 etcdctl defrag
  stop TERM
  # The others agree to a rebuild once they have been connected for five seconds.
  sleep 7
}

# `member rebuild` is killed before it has recorded its new id, and then at three points while it sets the data
# aside, or deletes it.
interrupted_rebuild() {
  local own peers steps stage
  own=$(flags n1 n0 n1 n2)
  local others=("peer $(flags n0 n0 n1 n2)" "peer $(flags n2 n0 n1 n2)")
  three_members
  interrupt rename,renameat,renameat2 2 data/member/rebuilding.tmp "member rebuild $own"
  test "$(cat data/member/rebuilding)" = '{}'
  for member in "${peers[@]}"; do stop TERM; done
  pack interrupted-rebuild-requested data n0 n2
  transcript interrupted-rebuild-requested 'unpack interrupted-rebuild-requested' "${others[@]}" 'await-peers' \
    "kuorum member rebuild $own" "start $own" "$steps"
  transcript interrupted-rebuild-auto-join 'unpack interrupted-rebuild-requested' "${others[@]/%/ --auto-join}" \
    'await-peers' "start $own --auto-join" "$steps"

  three_members
  local early=('unlink,unlinkat' 1 '') later=('unlink,unlinkat' 12 '') halfway=deleting
  if has set-aside; then
    early=('rename,renameat,renameat2' 1 data/member/store) halfway=moving
    later=('rename,renameat,renameat2' 1 "$(echo data/member/wal/*.wal)")
  fi
  interrupt "${early[@]}" "member rebuild $own"
  grep member data/member/rebuilding
  pack interrupted-rebuild-added data
  interrupt "${later[@]}" "member rebuild $own"
  compgen -G 'data/member/wal/*.wal'
  pack "interrupted-rebuild-$halfway" data
  interrupt unlink,unlinkat 1 data/member/rebuilding "member rebuild $own"
  test ! -e data/member/store
  pack interrupted-rebuild-emptied data
  for member in "${peers[@]}"; do stop TERM; done
  pack rebuild-peers n0 n2
  for stage in added "$halfway" emptied; do
    transcript "interrupted-rebuild-$stage" 'unpack rebuild-peers' "unpack interrupted-rebuild-$stage" "${others[@]}" \
      "start $own" "$steps"
  done
}

# A restore is killed before its store has its name, and before its marker is removed. A start finishes one, the command the other.
interrupted_restore() {
  begin killed
  start "$binary"
  write_early
  write_late
  kuorum snapshot save snapshot.db
  local steps
  steps=$(ask_finished)
  stop TERM
  rm -r data
  interrupt rename,renameat,renameat2 1 data/member/store.new 'snapshot restore snapshot.db --data-dir data'
  pack interrupted-restore-store data snapshot.db
  transcript interrupted-restore-store 'unpack interrupted-restore-store' 'start --restore-from snapshot.db' "$steps"
  rm -r data
  interrupt unlink,unlinkat 1 data/member/restoring 'snapshot restore snapshot.db --data-dir data'
  pack interrupted-restore-wal data snapshot.db
  transcript interrupted-restore-wal 'unpack interrupted-restore-wal' "$(restore snapshot.db)" start "$steps"
}

one_member
raft_snapshot
if has value-files; then value_files; fi
if has backups; then encrypted_backups; fi
if has recordings; then recording; fi
if has takeover; then takeover; fi
if has level-4; then level_4; fi
if has tail; then
  backup_tail tail
  backup_tail encrypted-tail --backup-recipients "$recipient"
fi
if has undo; then undo_journal; fi
if has restored-backups; then restored_backups; fi
if has held-history; then held_history; fi
if has quota-alarm; then quota_alarm; fi
if has plugin-state; then plugin_state; fi
if has medium-values; then medium_values; fi
lacks+='users '
if has failover; then failover; fi
if has interrupted; then
  interrupted_join
  interrupted_rebuild
  interrupted_restore
fi

cd "$golden"
KUORUM_BIN=$binary KUORUM_GOLDEN_RECORD=$release "${CARGO:-cargo}" test --workspace --no-default-features --test suites -- --include-ignored upgrade::releases::

# A transcript that another release has already becomes a link.
cd "$release"
for other in ../*/*.txt; do
  own=${other##*/}
  if [[ ! -L $other && ! $other -ef $own ]] && cmp --silent "$other" "$own"; then ln -sf "$other" "$own"; fi
done
