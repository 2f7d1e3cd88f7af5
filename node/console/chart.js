// Line charts of the members' load, over the last hour or the last five minutes.

import { useCall } from './api.js';
import { visible } from './bytes.js';
import { decimal, latency, number, size } from './format.js';
import { href } from './route.js';
import { Tabs, html, whenLoaded } from './ui.js';

/** @typedef {import('./messages.js').LoadPoint} LoadPoint */
/** @typedef {import('./messages.js').Member} Member */
/** @typedef {{ title: string, valueOf: (point: LoadPoint) => number | undefined, format: (value: number) => string }} Measure */
/** @typedef {{ name: string, ms: number, pollMs: number, request: object, pointsOf: (member: Member) => LoadPoint[] | undefined }} Span */

const COLOURS = 5;

/** @type {Span} */
const HOUR = { name: '1 hour', ms: 3_600_000, pollMs: 10_000, request: { with_hour_load: true }, pointsOf: (member) => member.hour_load };
/** @type {Span} */
const MINUTES = { name: '5 min', ms: 300_000, pollMs: 2_000, request: { with_load: true }, pointsOf: (member) => member.report?.load ?? member.last_load };
/** A line is broken where the member has measured nothing for longer. */
const GAP_MS_MAX = 10_000;

/** @param {string | undefined} value */
const ifKnown = (value) => (value === undefined ? undefined : number(value));
/** @param {LoadPoint} point @param {string | undefined} amount */
const perSecond = (point, amount) => (1000 * number(amount)) / Math.max(1, number(point.span_ms));

/** `valueOf` gives undefined where nothing was measured. @satisfies {Record<string, Measure>} */
export const MEASURES = {
  requests: { title: 'Requests per second', valueOf: (point) => perSecond(point, point.calls), format: decimal },
  errors: { title: 'Errors per second', valueOf: (point) => perSecond(point, point.errors), format: decimal },
  writes: { title: 'Write latency, p99', valueOf: (point) => point.write_p99_us, format: latency },
  fsyncs: { title: 'WAL fsync, p99', valueOf: (point) => point.fsync_p99_us, format: latency },
  size: { title: 'Database size', valueOf: (point) => number(point.db_bytes), format: size },
  cpu: {
    title: 'CPU, of one core',
    valueOf: (point) => (point.cpu_ms === undefined ? undefined : perSecond(point, point.cpu_ms) / 10),
    format: (value) => `${decimal(value)}%`,
  },
  memory: { title: 'Resident memory', valueOf: (point) => ifKnown(point.resident_bytes), format: size },
  disk: { title: 'Free disk space', valueOf: (point) => ifKnown(point.disk_free_bytes), format: size },
  connections: { title: 'Client connections', valueOf: (point) => ifKnown(point.connections), format: (value) => String(value) },
  peers: { title: 'Slowest peer round trip', valueOf: (point) => point.peer_round_trip_us, format: latency },
};

/**
 * Charts with their choice of a time span. They poll by themselves, so that the page's frequent poll stays small.
 * @param {{ view: string, params: import('./route.js').Params, measures: Measure[], memberId?: string }} props Without an ID, all members.
 */
export function Charts({ view, params, measures, memberId }) {
  const span = params.last === '5m' ? MINUTES : HOUR;
  const tabs = [[MINUTES.name, href(view, { ...params, last: '5m' }), span === MINUTES], [HOUR.name, href(view, { ...params, last: undefined }), span === HOUR]];
  const draw = (/** @type {import('./messages.js').Status} */ { members = [] }) => {
    // A member has the same colour on every page.
    const shown = members.map((member, at) => ({ member, colour: `c${at % COLOURS}` })).filter(({ member }) => !memberId || member.id === memberId);
    return html`<div class="charts">${measures.map((measure) => html`<${Chart} measure=${measure} span=${span} shown=${shown} />`)}</div>`;
  };
  return html`<div class="heading"><h2>Load</h2><${Tabs} kind="choice" label="Time span" tabs=${tabs} /></div>
    ${whenLoaded(useCall('Monitor/Status', { ...span.request, skips_listing: true }, span.pollMs), draw)}`;
}

/** The next round number: 1, 2 or 5 times a power of ten, of bytes or of a binary unit. @param {number} value @param {boolean} isBytes */
function ceiling(value, isBytes) {
  const unit = isBytes ? 1024 ** Math.floor(Math.log2(Math.max(1, value)) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value / unit)));
  return unit * power * ([1, 2, 5].find((step) => step * power * unit >= value) ?? 10);
}

/** @param {{ measure: Measure, span: Span, shown: { member: Member, colour: string }[] }} props */
function Chart({ measure: { title, valueOf, format }, span, shown }) {
  const lines = shown.map(({ member }) => (span.pointsOf(member) ?? []).filter((point) => number(point.age_ms) <= span.ms)
    .map((point) => ({ age: number(point.age_ms), length: number(point.span_ms), value: valueOf(point) })));
  const top = ceiling(Math.max(0, ...lines.flat().map((point) => point.value ?? 0)), format === size);
  const path = (/** @type {typeof lines[0]} */ line) =>
    line.map(({ age, length, value }, at) => {
      if (value === undefined) return '';
      const place = `${(100 - (100 * age) / span.ms).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`;
      const continues = line[at - 1]?.value !== undefined && line[at - 1].age - age - length <= GAP_MS_MAX;
      return continues ? `L${place}` : `M${place}h0`;
    });
  const now = (/** @type {number} */ at) => {
    const last = lines[at].at(-1);
    if (!shown[at].member.report || !last) return 'no data';
    return last.value === undefined ? 'none' : format(last.value);
  };
  return html`<figure class="card chart">
    <figcaption>${title}</figcaption>
    <div class="plot">
      <div class="ticks"><span>${format(top).replace('.0', '')}</span><span>0</span></div>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title}, over the last ${span.name}">
        <path class="grid" d="M0 0H100M0 50H100M0 100H100" />
        ${lines.map((line, at) => html`<path class="line ${shown[at].colour}" d=${path(line).join('')} />`)}
      </svg>
      <div class="times"><span>${span.name} ago</span><span>now</span></div>
    </div>
    <ul class="legend">${shown.map(({ member, colour }, at) => html`<li><i class=${colour} />${visible(member.name)} <b>${now(at)}</b></li>`)}</ul>
  </figure>`;
}
