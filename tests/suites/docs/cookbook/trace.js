// Wraps a recipe, whose function is renamed to `recipe`. It calls the recipe only at the stops of a test, and reports the
// input and the decision: to the log of a member, and in notices for the simulator. The test defines STOPS_MS and PAUSE_MS.
/* global recipe, STOPS_MS, PAUSE_MS */
const SLOT_MS = 15 * 60_000;
const NOTICE_LENGTH = 900;
// These depend on the machine, on chance, or on Raft entries that are not writes.
const IGNORED = /^(seed|raftTerm|raftIndex|policyEpoch|deadlineMs|member|name|build|p99.*|diskFreeBytes|growthBytesPerS|tookMs|freedBytes)$/;

/** Rounds times to a quarter of an hour and sizes to a megabyte, and removes the ids that a member makes up. */
function comparable(key, value) {
  if (IGNORED.test(key) || typeof value === 'function') return undefined;
  if (typeof value === 'string') return key === 'roster' ? value.split(' ')[1] : value.replace(/^\d+T\d+Z-/, '');
  if (typeof value !== 'number' && typeof value !== 'bigint') return value;
  if (key === 'nextCallInMs') return Math.ceil(Number(value) / SLOT_MS);
  if (key.endsWith('Ms')) return Math.floor((Number(value) - STOPS_MS[0]) / SLOT_MS);
  // The recipe `forecast` keeps sizes by the number of the hour.
  return /bytes$|^\d{6}$/i.test(key) ? Math.round(Number(value) / 1e6) : Number(value);
}

export function traced(input, config) {
  const nowMs = Number(input.ctx.nowMs);
  const nextCallInMs = Math.min(PAUSE_MS, (STOPS_MS.find((ms) => ms > nowMs) ?? Infinity) - nowMs);
  const stop = STOPS_MS.findIndex((ms) => ms <= nowMs && nowMs < ms + SLOT_MS);
  const idle = { compaction: {}, quota: { alarm: 'raised' in input && input.raised }, schedule: { action: 'none' } };
  const kind = 'existing' in input ? 'schedule' : 'raised' in input ? 'quota' : 'compaction';
  if (stop < 0) return { ...idle[kind], nextCallInMs };

  const decision = recipe(input, config);
  // A copy of the input lacks the fields that are computed on demand.
  const lazy = { compaction: ['timeline'], quota: [], schedule: ['existing', 'members'] }[kind];
  const all = { ...input, ...Object.fromEntries(['state', ...lazy].map((name) => [name, input[name]])) };
  const text = JSON.stringify({ input: all, decision }, comparable);
  const notice = [];
  for (let at = 0; at < text.length; at += NOTICE_LENGTH) {
    notice.push({ name: `part-${notice.length}`, text: `<stop${stop}>${text.slice(at, at + NOTICE_LENGTH)}</stop>` });
  }
  for (const part of notice) console.log(part.text);
  return { ...decision, notice, nextCallInMs };
}
