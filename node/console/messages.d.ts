// The responses that the console reads, as the gateway writes them: bytes in base64, 64-bit numbers as text, and fields with their
// default value left out. The files in proto/proto say what they mean.

type Base64 = string;
type Int64 = string;

export interface KeyValue { key: Base64; value?: Base64; create_revision?: Int64; mod_revision: Int64; version?: Int64; lease?: Int64 }
export interface Event { type?: 'DELETE'; kv: KeyValue }
export interface Range { header: { revision: Int64 }; kvs?: KeyValue[]; count?: Int64 }
export interface Txn {
  succeeded?: boolean;
  responses?: { response_range?: Range; response_delete_range?: { deleted?: Int64 } }[];
}
export interface Watch {
  header?: { revision?: Int64 }; watch_id?: Int64; created?: boolean; canceled?: boolean; cancel_reason?: string;
  compact_revision?: Int64; events?: Event[];
}
export interface Lease { ID: Int64; TTL?: Int64; grantedTTL?: Int64; keys?: Base64[] }

export interface Child { name: Base64; is_prefix?: boolean; keys?: Int64; bytes?: Int64; mod_revision?: Int64; lease?: Int64 }
export interface Children { children?: Child[]; next?: Base64; keys?: Int64; bytes?: Int64; missed_bytes_max?: Int64 }
export interface Match { key: Base64; mod_revision: Int64; excerpt?: Base64 }
export interface Search { matches?: Match[]; next?: Base64; searched_keys?: Int64; keys?: Int64 }
export interface History { events?: Event[]; next_revision?: Int64; compact_revision?: Int64 }
export interface Moment {
  revision?: Int64; at_ms?: Int64; uncertain_revision?: Int64; compact_revision?: Int64; oldest_ms?: Int64; now_ms?: Int64;
  uncertainty_ms?: Int64;
}
export interface LogEntry {
  first_revision: Int64; last_revision: Int64; first_ms?: Int64; last_ms?: Int64; created?: Int64; changed?: Int64; deleted?: Int64;
  common_prefix?: Base64; is_leased?: boolean; uncertainty_ms?: Int64;
}
export interface Log { entries?: LogEntry[]; next_revision?: Int64; compact_revision?: Int64 }
export interface KeyDifference { key: Base64; kind?: 'CREATED' | 'CHANGED' | 'DELETED'; is_leased?: boolean }
export interface Diff { keys?: KeyDifference[]; next?: Base64; created?: Int64; changed?: Int64; deleted?: Int64; leased?: Int64 }

export interface Identity {
  auth_enabled?: boolean; user?: string; is_root?: boolean; member?: string; readable?: { key: Base64; range_end: Base64 }[];
  writable?: { key?: Base64; range_end: Base64 }[]; knows_writable?: boolean; is_stalled?: boolean; health?: string; problem?: Problem;
  group?: ProblemGroup; may_monitor?: boolean;
}
export interface Problem { severity: string; code: string; member?: string; text: string; advice: string; steps?: string[]; steps_title?: string; plugin?: string }
export interface ProblemGroup {
  severity: string; code: string; members?: string[]; headline: string; facts?: string[]; fix?: string; problems?: Problem[];
  consequences?: Problem[];
}
export interface LoadPoint {
  age_ms?: Int64; calls?: Int64; span_ms?: Int64; write_p99_us?: number; fsync_p99_us?: number; db_bytes?: Int64; errors?: Int64;
  cpu_ms?: Int64; resident_bytes?: Int64; disk_free_bytes?: Int64; connections?: Int64; peer_round_trip_us?: number;
}
export interface Report {
  revision?: Int64; keys?: Int64; db_bytes?: Int64; in_use_bytes?: Int64; quota_bytes?: Int64; disk_free_bytes?: Int64;
  is_defragmenting?: boolean; uptime_ms?: Int64; standings?: Standing[]; load?: LoadPoint[]; backups?: { last?: Backup };
  certificates?: { role: string; subject?: string; not_after_s?: Int64 }[]; history_bytes?: Int64; term?: Int64; applied?: Int64;
  cores?: number; memory_limit_bytes?: Int64; connections?: { open?: Int64; limit?: Int64 }; unconnected?: Int64[];
  peer_latencies?: { id: Int64; round_trip_us?: number }[];
}
export interface Member {
  id: Int64; name: string; is_learner?: boolean; is_leader?: boolean; is_reachable?: boolean; client_urls?: string[];
  version?: string; commit?: string; lag?: Int64; report?: Report; peer_urls?: string[]; seen_ms?: Int64; last_load?: LoadPoint[];
  state_json?: string; is_standby?: boolean; standby_lag_ms?: Int64; hour_load?: LoadPoint[];
}
export interface Status {
  health?: string; problems?: Problem[]; groups?: ProblemGroup[]; cluster_id?: Int64; member_id?: Int64; members?: Member[]; now_ms?: Int64;
  policies?: { name: string; mode: string }[]; last_backup?: Backup; last_verified_backup?: Backup; backups_read_ms?: Int64;
  history?: { id: Int64 };
  events?: { at_ms: Int64; kind: string; text: string; sentence?: string; is_folded?: boolean }[];
}
export interface Counts { calls?: Int64; reads?: Int64; writes?: Int64; written_bytes?: Int64; errors?: Int64 }
export interface Caller { user?: string; certificate?: string; address?: string }
export interface Top {
  prefixes?: { name?: Base64; is_prefix?: boolean; counts: Counts }[]; callers?: { caller: Caller; counts: Counts }[];
  total?: Counts; span_ms?: Int64; missing?: string[]; leases?: Int64;
  methods?: { method: string; calls?: Int64; errors?: { code: string; count?: Int64 }[] }[];
  lease_holders?: { caller: Caller; leases?: Int64; keys?: Int64; grants?: Int64; renewals?: Int64 }[];
  watchers?: {
    caller?: Caller; port?: number; member: string; key: Base64; is_range?: boolean; revisions?: Int64; lag_ms: Int64; is_stalled?: boolean;
  }[];
}
export interface RefusedWrite {
  at_ms: Int64; count: Int64; member: string; caller?: Caller; operation?: string; key?: Base64; message?: string;
  plugin?: string; revision?: Int64;
}
export interface Refusals { refused?: RefusedWrite[]; shadow?: RefusedWrite[]; missing?: string[] }

export interface Outside { http?: { name: string; url: string; credentials?: string }[]; files?: { name: string; directory: string }[] }
export interface Revision {
  number: Int64; mode?: string; sha256: Base64; component_bytes: Int64; config?: string; kv_read?: Base64[]; limits?: object;
  acks?: { member_ID: Int64; failure?: string; unusable?: string }[]; signature?: Base64; source?: string; outside?: Outside;
}
export interface Plugin {
  name: string; current?: Revision; candidate?: Revision; previous?: Revision;
  changes?: { change: string; revision?: Int64; user?: string; remote?: string; at_ms: Int64 }[];
}
export interface CallFailure { kind: string; text?: string; last_ms: Int64; is_ongoing?: boolean; member_name?: string }
export interface Standing {
  call_failures?: CallFailure[]; warnings?: string[]; notices?: { notices?: { name: string; severity: string; text?: string }[] }[];
  name: string; revision: Int64; health?: string; kinds?: string[]; version?: string; description?: string;
  backup_loss?: string;
  backup_failures?: { member_name: string; cause: string }[];
}
export interface Trial { plans?: { text: string; before?: { text: string }; after?: { text: string } }[]; warnings?: string[]; objections?: string[]; existing_keys?: { text: string } }
export interface Plugins { plugins?: Plugin[]; standings?: Standing[] }
export interface Inspected {
  policy_epoch?: Int64; plugin: Plugin; standings?: Standing[]; members: { ID: Int64; name?: string }[];
  history?: { lines?: TailLine[]; gaps?: string[] };
}
export interface Manifest {
  name: string; version?: string; description?: string; kv_read_asked?: Base64[]; http_asked?: string[]; has_notices?: boolean; files_asked?: string[];
}
export interface LoadProgress {
  revision: Int64; was_there?: boolean; members: { member_name?: string; acknowledged?: boolean; failure?: string }[];
}
export interface TailLine {
  text?: string; unix_ms?: Int64; revision?: Int64; mode?: string; what?: string; operation?: string; key?: Base64;
  verdict?: string; level?: string; left_out?: Int64;
  inputs?: string; next_call_ms?: Int64; member_name?: string; repeats?: Int64; first_ms?: Int64;
}

export interface Backup { id: string; base?: string; revision?: Int64; taken_ms?: Int64; bytes?: Int64; verified?: boolean }
export interface Backups {
  backups?: Backup[]; trouble?: string; loss?: string; under_way_bytes?: Int64; gaps?: { before: string; after: string }[];
  unrestorable?: string[]; target?: Target; tail?: { revision?: Int64; taken_ms?: Int64 };
}
export interface Target { directory?: string; flag?: string; plugin?: string; is_encrypted?: boolean }

/** The request for the line of a command. */
export interface Wanted {
  action: 'log' | 'undo' | 'restore' | 'accept-loss'; prefix?: Base64; revision?: Int64; time?: string; through?: Int64; kinds?: string;
  overwrites?: boolean; deletes_new?: boolean; target?: Target; plugin?: string;
}

/** The response of each call. For a stream, one of its messages. */
export interface Responses {
  session: { session: string };
  command: { line: string };
  'Auth/Authenticate': { token: string };
  'KV/Range': Range;
  'KV/Txn': Txn;
  'Watch/Watch': Watch;
  'Lease/LeaseLeases': { leases?: { ID: Int64 }[] };
  'Lease/LeaseTimeToLive': Lease;
  'Keys/Children': Children;
  'Keys/Search': Search;
  'Keys/History': History;
  'Keys/Moment': Moment;
  'Keys/Log': Log;
  'Keys/Diff': Diff;
  'Monitor/Status': Status;
  'Monitor/Top': Top;
  'Monitor/Refusals': Refusals;
  'Monitor/Identity': Identity;
  'Plugins/Upload': object;
  'Plugins/Describe': Manifest;
  'Plugins/Load': LoadProgress;
  'Plugins/List': Plugins;
  'Plugins/Inspect': Inspected;
  'Plugins/Trial': Trial;
  'Plugins/SetMode': object;
  'Plugins/Rollback': object;
  'Plugins/Export': { chunk?: Base64 };
  'Plugins/Tail': TailLine;
  'Backups/Take': { backup: Backup };
  'Backups/List': Backups;
}
