// Live changes below a prefix, from a watch on each range that the user may read.

import { useStream } from '../api.js';
import { fromWire, rangeOf } from '../bytes.js';
import { count, number, plural, size, timeOfDay } from '../format.js';
import { href } from '../route.js';
import { Badge, Card, Empty, FEED_LINES_MAX, Failure, KeyLink, Notice, Table, html, useFeed } from '../ui.js';
import { useRef, useState } from '../vendor/hooks.js';
import { KeysFrame } from './keys.js';

/** @typedef {{ at: number, kind: string, key: string, revision: string, bytes?: number }} Change */

/** A watch sends whole values. Above this rate it would load the member for lines that nobody can read. */
const BYTES_PER_SECOND_MAX = 8 << 20;
/** What a change costs beside its value. */
const CHANGE_BYTES = 1024;
/** The most ranges that `Monitor/Identity` returns. */
const RANGES_MAX = 128;

/** The readable parts of a prefix. @param {string} prefix @param {import('../messages.js').Identity} identity */
function rangesOf(prefix, { readable = [] }) {
  const [start, end] = rangeOf(prefix);
  return readable.flatMap((range) => {
    const key = [start, fromWire(range.key)].sort()[1];
    const [range_end = '\0'] = [end, fromWire(range.range_end)].filter((it) => it !== '\0').sort();
    return range_end === '\0' || key < range_end ? [{ key: btoa(key), range_end: btoa(range_end) }] : [];
  });
}

/** @param {import('../ui.js').ViewProps} props */
export function Changes({ params: { prefix = '' }, identity }) {
  // An open watch outlives its permission, so the list begins anew when the user's rights change.
  const ranges = rangesOf(prefix, identity);
  return html`<${Feed} key=${JSON.stringify(ranges)} prefix=${prefix} ranges=${ranges} identity=${identity} />`;
}

/** @param {{ prefix: string, ranges: object[], identity: import('../messages.js').Identity }} props */
function Feed({ prefix, ranges, identity }) {
  const [changes, add] = /** @type {ReturnType<typeof useFeed<Change>>} */ (useFeed());
  const [state, setState] = useState(/** @type {'on' | 'paused' | 'flooded' | 'compacted'} */ ('on'));
  const [isOpen, setOpen] = useState(false);
  /** For each watch, the revision at which it continues after an interruption. */
  const resume = useRef(/** @type {number[]} */ ([]));
  const rate = useRef({ second: 0, bytes: 0 });
  const requests = () => ranges.map((range, at) => ({ create_request: { ...range, watch_id: at + 1, start_revision: resume.current[at] } }));
  const receive = (/** @type {import('../messages.js').Watch} */ { header, watch_id, created, canceled, cancel_reason, events = [] }) => {
    if (canceled && cancel_reason) throw new Error(cancel_reason);
    if (canceled) return setState('compacted');
    const [watch, second] = [number(watch_id) - 1, Math.floor(Date.now() / 1000)];
    if (created) resume.current[watch] ??= number(header?.revision) + 1;
    if (rate.current.second !== second) rate.current = { second, bytes: 0 };
    for (const { type, kv } of events) {
      const bytes = type ? undefined : fromWire(kv.value).length;
      add({ at: Date.now(), kind: type ? 'delete' : kv.version === '1' ? 'create' : 'update', key: fromWire(kv.key), revision: kv.mod_revision, bytes });
      resume.current[watch] = number(kv.mod_revision) + 1;
      rate.current.bytes += CHANGE_BYTES + (bytes ?? 0);
    }
    setOpen(true);
    if (rate.current.bytes > BYTES_PER_SECOND_MAX) setState('flooded');
  };
  const error = useStream('Watch/Watch', requests, receive, state === 'on' && ranges.length > 0);
  const toggle = () => {
    // After a pause the watch catches up. Where it can't, the list shows the gap.
    if (state === 'flooded' || state === 'compacted') {
      resume.current = [];
      add({ at: Date.now(), kind: 'gap', key: '', revision: '' });
    }
    setState(state === 'on' ? 'paused' : 'on');
  };
  const row = (/** @type {Change} */ { at, kind, key, revision, bytes }) => [
    timeOfDay(at),
    html`<${Badge} tone=${{ create: 'ok', delete: 'critical', gap: 'warning' }[kind]}>${kind}<//>`,
    key ? html`<${KeyLink} name=${key} />` : 'Changes are missing here.',
    bytes === undefined ? '' : size(bytes),
    key && html`<a href=${href('key', { key, tab: 'history', revision })} aria-label="Revision ${revision}">${count(revision)}</a>`,
  ];
  const waiting = state === 'on' ? (isOpen ? 'Watching. No key has changed yet.' : 'Connecting…') : 'Paused.';
  return html`<${KeysFrame} view="changes" prefix=${prefix} />
    ${ranges.length === 0 ? html`<${Notice} tone="critical" title="Refused:">you may read no key with this prefix<//>` : html`
      <${Card} title="Live changes" aside=${html`the last ${FEED_LINES_MAX} <button onClick=${toggle}>${state === 'on' ? 'Pause' : 'Resume'}</button>`}>
        <${Failure} error=${error} />
        ${state === 'flooded' && html`<${Notice} tone="warning" title="Paused.">Keys change faster than this page can follow. Choose a longer prefix.<//>`}
        ${state === 'compacted' && html`<${Notice} tone="warning" title="Paused.">Changes were compacted before this page read them.<//>`}
        ${identity.readable?.length === RANGES_MAX && html`<${Notice} title="Incomplete.">Only the first ${plural(RANGES_MAX, 'range')} of your permissions are watched.<//>`}
        ${changes.length > 0 ? html`<${Table} label="Live changes" columns=${['UTC?', 'Change', '*Key', '>Size?', '>Revision?']} rows=${changes.map(row)} />`
          : !error && html`<${Empty}>${waiting}<//>`}
      <//>`}`;
}
