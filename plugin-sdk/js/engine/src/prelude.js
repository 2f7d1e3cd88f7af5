// The globals of a script. The variables here are reset after each call, like all others.

/** @type {Record<string, string>} */
const ENTRIES = { admission: 'check', compaction: 'planCompaction', quota: 'evaluate', 'backup-schedule': 'planBackup' };
const LINES_MAX = 500;
const DEPTH_MAX = 500;
// An object with more names is a table.
const SETTINGS_MAX = 64;
// The host's limit.
const STATE_DEPTH_MAX = 64;
// A state has a BigInt as the string "123n". A string that matches this gets one more apostrophe.
const BIGINT_TEXT = /^'*-?\d+n$/;

/** @type {Record<string, Function>} The functions of host.rs. */
let host;
/** @type {unknown[]} */
let timeline;
/** @type {unknown} */
let existing;
/** @type {unknown} */
let members;
/** @type {{ json?: string, value: unknown } | undefined} The stored state, once the script has read it. */
let stored;
let lines = 0;

/** @type {(it: object) => string[]} The names of an object, and those of its prototypes down to the proxy. */
const namesOf = (it) => (it && it !== Object.prototype ? [...Object.getOwnPropertyNames(it), ...namesOf(Object.getPrototypeOf(it))] : []);

/** @this {object} @param {string} hint */
function toPrimitive(hint) {
  if (hint === 'number') host.slip(`an object is used as a number: read one of its fields, ${Object.keys(this).join(', ')}`);
  return this.toString();
}

/**
 * Makes a prototype that sees the reads of names which an object lacks. Other reads cost nothing.
 * @type {(onRead: (name: string, names: () => string[]) => unknown, base?: object) => object}
 */
const trap = (onRead, base = {}) => new Proxy(base, {
  get(_, name, it) {
    if (name in base) return Reflect.get(base, name, it);
    if (name === Symbol.toPrimitive) return toPrimitive;
    if (typeof name === 'string' && name !== 'toJSON' && name !== 'then') onRead(name.toWellFormed(), () => namesOf(it).filter((known) => known !== 'toJSON'));
  },
});

export const record = trap((name, names) => host.unknown('field', name, names));
const settings = trap((name, names) => host.unknown('setting', name, names));
const optionalSettings = trap((name, names) => host.absent(name, names));
const method = trap((name) => host.slip(`a function has no field ${name}: call it, as in op.json().${name}`), Object.create(Function.prototype));
// In the order of `detail` in request.rs.
const DETAILS = ['ctx', 'user', 'roles', 'certCn', 'peer', 'conditional', 'space'];
// Each type of operation lacks some of these.
const OP_FIELDS = ['key', 'valueBytes', 'lease', 'prevKv', 'rangeEnd', 'id', 'ttlS'];

export const request = {
  __proto__: record,
  toJSON() { return { ...host.details(), ...this }; },
};
DETAILS.forEach((name, place) => {
  /** @type {unknown} */
  let detail;
  Object.defineProperty(request, name, { get: () => (detail ??= host.detail(place)) });
});

/** @type {ThisType<{ index: number }>} */
export const op = {
  __proto__: trap((name, names) => OP_FIELDS.includes(name) || host.unknown('field', name, () => [...new Set([...names(), ...OP_FIELDS])].filter((it) => it !== 'value'))),
  touches(/** @type {unknown} */ prefix) { return host.touches(this.index, prefix); },
  kubernetes() { return host.kubernetes(this.index); },
  text() { return host.value(this.index, true); },
  json() { return JSON.parse(host.value(this.index, true)); },
  get rawValue() { return host.value(this.index, false); },
  get rawKey() { return host.key(this.index); },
  get leaseTtlS() { return host.leaseTtlS(this.index); },
};
for (const name of ['text', 'json', 'kubernetes']) Object.setPrototypeOf(Reflect.get(op, name), method);
// Otherwise a rule on it would see undefined, and pass every write.
Object.defineProperty(op, 'value', { get() { throw new TypeError('read a value with op.text(), op.json() or op.rawValue'); } });

/**
 * Describes a field that is fetched when it is read. Older scripts may list their input or assign to it, and see no difference.
 * @type {(name: string, get: () => unknown) => PropertyDescriptor}
 */
const hidden = (name, get) => ({
  configurable: true,
  get,
  set(value) { Object.defineProperty(this, name, { value, writable: true, enumerable: true, configurable: true }); },
});

/** @type {Record<string, PropertyDescriptorMap>} A thousand marks or backups cost far more than the rest of a call. */
const LAZY = {
  compaction: {
    timeline: { enumerable: true, get: () => (timeline ??= host.timeline()) },
    revisionAt: { value: (/** @type {unknown} */ ms) => host.revisionAt(ms) },
    revisionAgo: { value: (/** @type {unknown} */ duration) => host.revisionAgo(duration) },
    state: hidden('state', readState),
  },
  quota: { state: hidden('state', readState) },
  'backup-schedule': {
    state: hidden('state', readState),
    members: hidden('members', () => (members ??= host.members())),
    existing: { enumerable: true, configurable: true, get: () => (existing ??= host.existing()), set: (list) => { existing = list; } },
  },
};

function readState() {
  if (!stored) {
    const json = host.state();
    stored = { json, value: json && decodeState(json) };
  }
  return stored.value;
}

/** @param {string} json */
function decodeState(json) {
  return JSON.parse(json, (_, value) => {
    if (typeof value !== 'string' || !BIGINT_TEXT.test(value)) return value;
    return value.startsWith("'") ? value.slice(1) : BigInt(value.slice(0, -1));
  });
}

/**
 * Writes a state as JSON. Unlike JSON.stringify, it refuses what would not come back as it was.
 * @param {any} value @param {string} path @param {object[]} parents @returns {string}
 */
function encodeState(value, path, parents = []) {
  if (typeof value === 'bigint') return `"${value}n"`;
  if (value === null || typeof value === 'boolean' || Number.isFinite(value)) return String(value);
  if (typeof value === 'string' && value.isWellFormed()) return JSON.stringify(BIGINT_TEXT.test(value) ? `'${value}` : value);
  const found = describeUnstorable(value, parents);
  if (found) throw new TypeError(`${path} is ${found}: a state holds only plain objects, arrays, strings, finite numbers, BigInts, booleans and null`.toWellFormed());
  const ancestors = [...parents, value];
  if (Array.isArray(value)) return `[${Array.from(value, (item, index) => encodeState(item, `${path}[${index}]`, ancestors))}]`;
  const fields = Object.entries(value).filter(([, field]) => field !== undefined);
  return `{${fields.map(([name, field]) => `${JSON.stringify(name)}:${encodeState(field, `${path}.${name}`, ancestors)}`)}}`;
}

/** Says what a value is, unless it is a plain object or array. @param {any} value @param {object[]} parents */
function describeUnstorable(value, parents) {
  if (value === undefined || typeof value === 'number') return String(value);
  if (typeof value === 'string') return 'a string with a lone surrogate';
  if (typeof value !== 'object') return `a ${typeof value}`;
  if (parents.includes(value)) return 'a cycle';
  if (parents.length >= STATE_DEPTH_MAX) return `more than ${STATE_DEPTH_MAX} levels deep`;
  const plain = [Object.prototype, Array.prototype, null, record, settings, optionalSettings];
  if (!plain.includes(Object.getPrototypeOf(value))) return `an instance of ${value.constructor?.name || 'a class'}`;
  if (Array.isArray(value) && Object.keys(value).length > value.length) return 'an array with named fields';
  if (Object.getOwnPropertySymbols(value).length > 0) return 'an object with a symbol as a key';
}

/** Passes on the state of a result, or reports a change that would be lost. @param {object} input @param {any} result */
function saveState(input, result) {
  const state = 'state' in Object(result) ? result.state : undefined;
  const lost = 'input.state is changed, but the result has no state: return { ..., state } to keep the change';
  if (state !== undefined) {
    host.setState(encodeState(state, 'state'));
  } else if (isStateChanged()) {
    host.slip(lost);
  } else if (Object.keys(input).includes('state')) {
    // An older strict script may use this name for a value of its own, so the call does not fail.
    host.warn(lost);
  }
}

function isStateChanged() {
  if (!stored?.json) return false;
  const json = encodeState(stored.value, 'input.state');
  // A test or a plugin in another language may have written the same value as another text.
  return json !== stored.json && json !== encodeState(decodeState(stored.json), 'input.state');
}

/** QuickJS ignores all options. These honour a time zone, alone or with the hour from 0 to 23. */
function installZones() {
  for (const name of /** @type {const} */ (['toLocaleString', 'toLocaleDateString', 'toLocaleTimeString'])) {
    const format = Date.prototype[name];
    Date.prototype[name] = function (/** @type {unknown} */ locale = 'en-US', /** @type {Intl.DateTimeFormatOptions} */ options = {}) {
      const { timeZone, hour, hour12, hourCycle, ...rest } = options ?? {};
      const local = new Date(this.getTime() + (timeZone && this.getTime() > 0 ? 1000 * host.localTime(timeZone, this.getTime()).offsetS : 0));
      const hasMore = Object.keys(rest).length > 0;
      if (hour && !hasMore && (hour12 === false || hourCycle === 'h23')) return String(local.getHours()).padStart(2, '0');
      if (hour || hasMore || hour12 === false || locale !== 'en-US') host.slip(`${name} has no locales: use kuorum.localTime(zone) or kuorum.within(window)`);
      return format.call(local);
    };
  }
}

/** @param {unknown} value */
function show(value) {
  try {
    if (typeof value === 'object' && !(value instanceof Error)) return JSON.stringify(value, (_, it) => (typeof it === 'bigint' ? `${it}n` : it));
  } catch {
    // It has a cycle.
  }
  return String(value);
}

/** @type {(level: number) => (...values: unknown[]) => void} */
const printer = (level) => (...values) => {
  if (++lines > LINES_MAX) throw new RangeError(`the script has printed more than ${LINES_MAX} lines in one call`);
  host.log(level, values.map(show).join(' ').slice(0, 4096).toWellFormed());
};

/** @type {(kind: string) => typeof kuorum.count} */
const metric = (kind) => (name, value, labels = {}) => host.metric(kind, name, value, labels);

function wait() {
  throw new Error("a script can't wait, and has no network");
}

/** @param {typeof host} natives */
export function install(natives) {
  host = natives;
  // QuickJS's parser would exhaust the host's stack, and no script can catch that.
  const { parse } = JSON;
  JSON.parse = (json, reviver) => {
    const text = `${json}`;
    if (text.length > DEPTH_MAX && host.depth(text.toWellFormed()) > DEPTH_MAX) throw new SyntaxError(`the JSON has more than ${DEPTH_MAX} levels`);
    return parse(text, reviver);
  };
  Math.random = () => host.random();
  installZones();
  const { ms, localTime, within, backups, lastVerifiedBackup, quotaShare } = /** @type {any} */ (host);
  /** @type {typeof kuorum} */
  const calls = {
    ms, localTime, within, backups, lastVerifiedBackup, quotaShare,
    get: (key) => host.get(key),
    scan: (prefix, options = {}) => host.scan(prefix, options),
    deleteImpact: (limit, of) => host.impact(limit, of?.index),
    count: metric('count'),
    gauge: metric('gauge'),
    observeUs: metric('observe'),
  };
  const console = { debug: printer(0), log: printer(1), info: printer(1), warn: printer(2), error: printer(3) };
  Object.assign(globalThis, { kuorum: Object.setPrototypeOf(calls, record), console, setTimeout: wait, setInterval: wait, queueMicrotask: wait, fetch: wait });
}

/** QuickJS makes a built-in function at its first use, which would be in each call. This makes the common ones. */
export function makeBuiltins() {
  const classes = [Object, Array, String, Number, Map, Set, RegExp, Function];
  const iterators = [[].values(), new Map().values(), new Set().values()].map(Object.getPrototypeOf);
  const holders = [globalThis, JSON, Math, Reflect, ...classes, ...classes.map((type) => type.prototype), ...iterators];
  for (const holder of holders) Object.getOwnPropertyDescriptors(holder);
}

/** @type {(key: string, value: unknown, context?: { source?: string }) => unknown} Keeps a large integer exact. */
const exact = (_, value, { source = '' } = {}) => (Number.isSafeInteger(value) || !/^-?\d+$/.test(source) ? value : BigInt(source));

/** A misspelled setting must not pass in silence. @param {Record<string, any>} given @param {Record<string, any>} defaults */
function withDefaults(given, defaults) {
  const type = (/** @type {unknown} */ value) => Object.prototype.toString.call(value).slice(8, -1).replace('BigInt', 'Number');
  if (type(given) !== 'Object') throw new TypeError('the configuration must be an object');
  const known = Object.keys(defaults);
  for (const [name, value] of Object.entries(given)) {
    if (!Object.hasOwn(defaults, name)) throw new TypeError(`the configuration has ${name}, which is none of: ${known.join(', ')}${host.guess(name, known)}`);
    if (type(value) !== type(defaults[name] ?? value)) throw new TypeError(`the configuration's ${name} must be of the type ${type(defaults[name])}`);
    if (typeof defaults[name] === 'bigint') {
      if (!Number.isInteger(Number(value))) throw new TypeError(`the configuration's ${name} must be a whole number`);
      given[name] = BigInt(String(value));
    }
    if (type(value) === 'Object' && Object.keys(defaults[name] ?? {}).length > 0) given[name] = withDefaults(value, defaults[name]);
  }
  return { ...defaults, ...given };
}

/** Watches the reads of small plain objects in the configuration. @param {any} config @param {object} prototype */
function watch(config, prototype) {
  if (!config || Object.getPrototypeOf(config) !== Object.prototype || !Object.isExtensible(config)) return config;
  const names = Object.keys(config);
  if (names.length > SETTINGS_MAX) return config;
  Object.setPrototypeOf(config, prototype);
  for (const name of names) watch(Object.getOwnPropertyDescriptor(config, name)?.value, optionalSettings);
  return config;
}

/** @param {Record<string, any>} script @param {string} kind @param {string} json @param {boolean} isStrict */
export function bind(script, kind, json, isStrict) {
  for (const [other, name] of Object.entries(ENTRIES)) {
    if (other === kind && typeof script[name] !== 'function') throw new TypeError(`a script of the kind ${kind} needs: export function ${name}`);
    if (other !== kind && name in script) throw new TypeError(`${name} would never be called: put it into a script of the kind ${other}`);
  }
  const entry = script[ENTRIES[kind]];
  if (entry.constructor.name.startsWith('Async')) throw new TypeError(`${ENTRIES[kind]} in line ${entry.lineNumber} is async, and a script can't wait: leave out async`);
  const parsed = JSON.parse(json.trim() || '{}', exact);
  const given = watch(script.defaults ? withDefaults(parsed, script.defaults) : parsed, isStrict || script.defaults ? settings : optionalSettings);
  const config = watch(script.configure?.(given), isStrict ? settings : optionalSettings) ?? given;
  if (config instanceof Promise) wait();
  if (typeof config === 'boolean') throw new TypeError('configure returns the configuration or nothing: throw an Error to refuse it');
  const plan = (/** @type {object} */ input) => {
    const result = entry.call(script, Object.defineProperties(input, LAZY[kind]), config);
    saveState(input, result);
    return result;
  };
  return { entry: kind === 'admission' ? entry : plan, config };
}
