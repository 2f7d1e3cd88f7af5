// The globals of a script. The variables here are reset after each call, like all others.

/** @type {Record<string, string>} */
const ENTRIES = { admission: 'check', compaction: 'planCompaction', quota: 'evaluate', 'backup-schedule': 'planBackup' };
const LINES_MAX = 500;
const DEPTH_MAX = 500;

/** @type {Record<string, Function>} The functions of host.rs. */
let host;
/** @type {Record<string, unknown>} */
let details;
/** @type {unknown[]} */
let timeline;
let lines = 0;

export const request = {
  toJSON() { return { ...host.details(), ...this }; },
};
for (const name of ['ctx', 'user', 'roles', 'certCn', 'peer', 'conditional', 'space']) {
  Object.defineProperty(request, name, { get: () => (details ??= host.details())[name] });
}

/** @type {ThisType<{ index: number }>} */
export const op = {
  text() { return host.value(this.index, true); },
  json() { return JSON.parse(host.value(this.index, true)); },
  get rawValue() { return host.value(this.index, false); },
  get rawKey() { return host.key(this.index); },
};
// Otherwise a rule on it would see undefined, and pass every write.
Object.defineProperty(op, 'value', { get() { throw new TypeError('read a value with op.text(), op.json() or op.rawValue'); } });

// A thousand marks cost far more than the rest of a call.
const history = {
  timeline: { enumerable: true, get: () => (timeline ??= host.timeline()) },
  revisionAt: { value: (/** @type {unknown} */ ms) => host.revisionAt(ms) },
};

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
  /** @type {typeof kuorum} */
  const calls = {
    get: (key) => host.get(key),
    scan: (prefix, options = {}) => host.scan(prefix, options),
    deleteImpact: (limit, of) => host.impact(limit, of?.index),
    count: metric('count'),
    gauge: metric('gauge'),
    observeUs: metric('observe'),
  };
  const console = { debug: printer(0), log: printer(1), info: printer(1), warn: printer(2), error: printer(3) };
  Object.assign(globalThis, { kuorum: calls, console, setTimeout: wait, setInterval: wait, queueMicrotask: wait, fetch: wait });
}

/** @type {(key: string, value: unknown, context?: { source?: string }) => unknown} Keeps a large integer exact. */
const exact = (_, value, { source = '' } = {}) => (Number.isSafeInteger(value) || !/^-?\d+$/.test(source) ? value : BigInt(source));

/** A misspelled setting must not pass in silence. @param {Record<string, any>} given @param {Record<string, any>} defaults */
function withDefaults(given, defaults) {
  const type = (/** @type {unknown} */ value) => Object.prototype.toString.call(value).slice(8, -1).replace('BigInt', 'Number');
  if (type(given) !== 'Object') throw new TypeError('the configuration must be an object');
  for (const [name, value] of Object.entries(given)) {
    if (!Object.hasOwn(defaults, name)) throw new TypeError(`the configuration has ${name}, which is none of: ${Object.keys(defaults).join(', ')}`);
    if (type(value) !== type(defaults[name] ?? value)) throw new TypeError(`the configuration's ${name} must be of the type ${type(defaults[name])}`);
    if (typeof defaults[name] === 'bigint') given[name] = BigInt(String(value));
    if (type(value) === 'Object' && Object.keys(defaults[name] ?? {}).length > 0) given[name] = withDefaults(value, defaults[name]);
  }
  return { ...defaults, ...given };
}

/** @param {Record<string, any>} script @param {string} kind @param {string} json */
export function bind(script, kind, json) {
  for (const [other, name] of Object.entries(ENTRIES)) {
    if (other === kind && typeof script[name] !== 'function') throw new TypeError(`a script of the kind ${kind} needs: export function ${name}`);
    if (other !== kind && name in script) throw new TypeError(`${name} would never be called: put it into a script of the kind ${other}`);
  }
  const parsed = JSON.parse(json.trim() || '{}', exact);
  const given = script.defaults ? withDefaults(parsed, script.defaults) : parsed;
  const config = script.configure?.(given) ?? given;
  if (config instanceof Promise) wait();
  if (typeof config === 'boolean') throw new TypeError('configure returns the configuration or nothing: throw an Error to refuse it');
  const compact = (/** @type {object} */ input) => script.planCompaction(Object.defineProperties(input, history), config);
  return { entry: kind === 'compaction' ? compact : script[ENTRIES[kind]], config };
}
