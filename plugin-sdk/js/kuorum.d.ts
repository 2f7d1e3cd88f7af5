// The types of a policy script. Numbers of 64 bits are BigInts. Keys are decoded as UTF-8, with U+FFFD for other bytes.

declare namespace kuorum {
  /** A number that is not a safe integer is refused. */
  type Integer = bigint | number;
  type Key = string | Uint8Array;

  /** All that a script knows of its surroundings. `Date` and `Math.random` follow it. */
  interface Ctx {
    nowMs: bigint;
    seed: bigint;
    revision: bigint;
    compactRevision: bigint;
    raftTerm: bigint;
    raftIndex: bigint;
    member: bigint;
    leader: boolean;
    policyEpoch: bigint;
    deadlineMs: number;
  }

  interface Op {
    index: number;
    /** Whether it can change a key with this prefix. A range may do so from a key outside of it. */
    touches(prefix: Key): boolean;
  }
  interface Put extends Op {
    type: 'put';
    key: string;
    rawKey: Uint8Array;
    valueBytes: number;
    /** 0n: none. */
    lease: bigint;
    /** The TTL with which that lease was granted, in seconds. Undefined without a lease. */
    leaseTtlS?: bigint;
    prevKv: boolean;
    /** The whole value. */
    rawValue: Uint8Array;
    text(): string;
    /** Throws if the value is no JSON. */
    json(): any;
    /** Reads protobuf and JSON alike. Throws if the value is encrypted, or no Kubernetes object. */
    kubernetes(): { apiVersion: string; kind: string; metadata: ObjectMeta };
  }
  interface ObjectMeta {
    name?: string;
    generateName?: string;
    namespace?: string;
    uid?: string;
    generation?: number;
    /** As in RFC 3339. */
    creationTimestamp?: string;
    deletionTimestamp?: string;
    deletionGracePeriodSeconds?: number;
    labels: Record<string, string>;
    annotations: Record<string, string>;
    ownerReferences: { apiVersion?: string; kind?: string; name?: string; uid?: string; controller?: boolean; blockOwnerDeletion?: boolean }[];
    finalizers: string[];
  }
  interface Delete extends Op { type: 'delete'; key: string; rawKey: Uint8Array; rangeEnd?: string }
  interface LeaseGrant extends Op { type: 'lease-grant'; id: bigint; ttlS: bigint }
  interface Request {
    /** The operations of both branches that the manifest matches. */
    ops: (Put | Delete | LeaseGrant)[];
    ctx: Ctx;
    user?: string;
    roles: string[];
    certCn?: string;
    peer: string;
    conditional: boolean;
    space: { dbBytes: bigint; inUseBytes: bigint; quotaBytes: bigint };
  }
  /** The default is invalid-argument. */
  type Code = 'permission-denied' | 'invalid-argument' | 'failed-precondition' | 'resource-exhausted';
  /** `check`, of the kind admission. It allows a request by returning nothing. */
  type Check<Config = any> = (request: Request, config: Config) => undefined | { deny: string; code?: Code } | { warn: string };

  /** By default a warning, with the name of the plugin. It ends with the first result that lacks it. */
  type Notice = string | { text: string; name?: string; severity?: 'info' | 'warning' | 'critical' } | false | undefined;
  interface Periodic<State = any> {
    /** By default the next call comes in a minute. */
    nextCallInMs?: Integer;
    reason?: string;
    notice?: Notice | Notice[];
    /** The state for later calls: JSON values and BigInts, at most 16 KiB. Undefined keeps the last one, and null clears it. */
    state?: State | null;
  }
  interface PeriodicInput<State> {
    ctx: Ctx;
    /** The state that an earlier call has returned. Undefined at first. `{ ...input }` does not copy it. */
    state?: State;
  }
  interface Member { member: bigint; dbBytes: bigint; inUseBytes: bigint; diskFreeBytes: bigint }

  interface CompactionInput<State = any> extends PeriodicInput<State> {
    /** The newest revision that the timeline has up to this Unix time. Undefined if it does not reach back so far. */
    revisionAt(ms: Integer): bigint | undefined;
    /** The same for a duration before now, such as '7d'. */
    revisionAgo(duration: string): bigint | undefined;
    /** The revision at past times, the oldest first. */
    timeline: { revision: bigint; atMs: bigint }[];
    liveKeys: bigint;
    versions: bigint;
    dbBytes: bigint;
    inUseBytes: bigint;
    /** 0n: none. */
    quotaBytes: bigint;
    writesPerS: number;
    slowestWatcher?: bigint;
    members: (Member & { leader: boolean; healthy: boolean })[];
    p99WriteUs: number;
    p99FsyncUs: number;
    /** This revision's last compaction. Undefined after a failover or a change of the policy, and in previews and shadows. */
    last?: { to: bigint; atMs: bigint; tookMs: number; freedBytes: bigint };
  }
  /** `planCompaction`, of the kind compaction. */
  type PlanCompaction<Config = any, State = any> = (input: CompactionInput<State>, config: Config) => Periodic<State> & { compactTo?: Integer; defragment?: bigint[] };

  type Alarm = 'none' | 'warn' | 'nospace';
  interface QuotaInput<State = any> extends PeriodicInput<State> {
    /** 0n: none. */
    quotaBytes: bigint;
    members: Member[];
    /** Those that the manifest names. */
    prefixes: { prefix: string; keys: bigint; bytes: bigint }[];
    growthBytesPerS: bigint;
    raised: Alarm;
  }
  interface PrefixLimit { prefix: Key; maxKeys?: Integer; maxBytes?: Integer }
  /** `evaluate`, of the kind quota. The limits replace the previous ones. */
  type Evaluate<Config = any, State = any> = (input: QuotaInput<State>, config: Config) => Periodic<State> & { alarm: Alarm; limits?: PrefixLimit[] };

  interface Backup { id: string; base?: string; revision: bigint; takenMs: bigint; bytes: bigint; verified: boolean }
  interface BackupInput<State = any> extends PeriodicInput<State> {
    dbBytes: bigint;
    writesSinceLast: bigint;
    /** Sorted by id. It has the increments too, which have a `base`. */
    existing: Backup[];
    /** Sorted by id, which is `member`. `build` is the version of its last start. That and `name` are empty until its first. */
    members: { member: bigint; name: string; learner: boolean; build: string }[];
  }
  /** The host chooses an increment's base, whatever `base` says. */
  type BackupAction = { action: 'none' | 'full' | 'incremental'; base?: string };
  /** `planBackup`, of the kind backup-schedule. */
  type PlanBackup<Config = any, State = any> = (input: BackupInput<State>, config: Config) => Periodic<State> & BackupAction & { delete?: string[] };

  /**
   * The result of `planBackup` for rules such as { full: 'daily at 02:00 in Europe/Berlin', incremental: 'hourly',
   * keep: '7 daily, 4 weekly, 12 monthly' }. Each slot gets one backup, and a missed one is made up once.
   */
  function backups(rules: { full: string; incremental?: string; keep: string }): BackupAction & { delete: string[]; nextCallInMs: number; reason: string };
  /** Whether now, or this Unix time, lies in a window such as 'Mon-Fri 08:00-18:00 in Europe/Berlin' or 'Fri 16:00-Mon 06:00'. */
  function within(window: string, atMs?: Integer): boolean;
  /** `month` and `day` count from 1. `weekday` is 1 on Monday, and 7 on Sunday. */
  function localTime(zone: string, atMs?: Integer): Record<'year' | 'month' | 'day' | 'hour' | 'minute' | 'second' | 'weekday' | 'offsetS', number>;
  /** The milliseconds of '90s', '30m', '12h', '7d' or '4w'. */
  function ms(duration: string): bigint;
  /** The bytes of a share of the quota, such as 0.8. Undefined if there is no quota. Throws in `planBackup`. */
  function quotaShare(fraction: number): bigint | undefined;
  /** In `check` and `planCompaction`: the newest backup that a member has restored and compared with its store. It may be a minute behind. */
  function lastVerifiedBackup(): { revision: bigint; takenMs: bigint; ageMs: bigint } | undefined;

  interface Kv {
    key: string;
    value: string;
    rawKey: Uint8Array;
    rawValue: Uint8Array;
    createRevision: bigint;
    modRevision: bigint;
    version: bigint;
    lease: bigint;
  }
  /** Reads at `ctx.revision`. Throws outside the granted prefixes. */
  function get(key: Key): Kv | undefined;
  /** Returns at most 1,000 rows. Throws in `check`. */
  function scan(prefix: Key, options?: { after?: Key; limit?: Integer; keysOnly?: boolean }): Kv[];
  /** What one delete of the request would remove, or all. If more than the limit is there at the write, it is checked again. */
  function deleteImpact(limit: { keys?: Integer; bytes?: Integer }, of?: Delete): { keys: bigint; bytes: bigint };

  /** These three are exported as plugin_user_NAME. */
  function count(name: string, by: Integer, labels?: Record<string, string>): void;
  function gauge(name: string, value: Integer, labels?: Record<string, string>): void;
  function observeUs(name: string, value: Integer, labels?: Record<string, string>): void;
}

/** Writes to the member's log and to `kuorum plugin tail`. */
declare const console: Record<'debug' | 'log' | 'info' | 'warn' | 'error', (...values: unknown[]) => void>;
