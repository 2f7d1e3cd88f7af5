// A line chart of the last five minutes, with one line for each member.

import { visible } from './bytes.js';
import { number } from './format.js';
import { html } from './ui.js';

/** @typedef {import('./messages.js').LoadPoint} LoadPoint */

const WINDOW_MS = 300_000;
const COLOURS = 5;

/** The next round number: 1, 2 or 5 times a power of ten, of bytes or of a binary unit. @param {number} value @param {boolean} isBytes */
function ceiling(value, isBytes) {
  const unit = isBytes ? 1024 ** Math.floor(Math.log2(Math.max(1, value)) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value / unit)));
  return unit * power * ([1, 2, 5].find((step) => step * power * unit >= value) ?? 10);
}

/**
 * @param {{ title: string, members: import('./messages.js').Member[], valueOf: (point: LoadPoint) => number | undefined,
 *   format: (value: number) => string, isBytes?: boolean }} props `valueOf` gives undefined where nothing was measured.
 */
export function Chart({ title, members, valueOf, format, isBytes = false }) {
  const lines = members.map((member) => (member.report?.load ?? member.last_load ?? [])
    .filter((point) => number(point.age_ms) <= WINDOW_MS).map((point) => ({ age: number(point.age_ms), value: valueOf(point) })));
  const top = ceiling(Math.max(0, ...lines.flat().map((point) => point.value ?? 0)), isBytes);
  const path = (/** @type {typeof lines[0]} */ line) =>
    line.map(({ age, value }, at) => {
      if (value === undefined) return '';
      const place = `${(100 - (100 * age) / WINDOW_MS).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`;
      return line[at - 1]?.value === undefined ? `M${place}h0` : `L${place}`;
    });
  const now = (/** @type {number} */ at) => {
    const value = lines[at].at(-1)?.value;
    if (!members[at].report) return 'no data';
    return value === undefined ? 'idle' : format(value);
  };
  return html`<figure class="card chart">
    <figcaption>${title}</figcaption>
    <div class="plot">
      <div class="ticks"><span>${format(top).replace('.0', '')}</span><span>0</span></div>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title}, over the last five minutes">
        <path class="grid" d="M0 0H100M0 50H100M0 100H100" />
        ${lines.map((line, at) => html`<path class="line c${at % COLOURS}" d=${path(line).join('')} />`)}
      </svg>
      <div class="times"><span>5 min ago</span><span>now</span></div>
    </div>
    <ul class="legend">${members.map((member, at) => html`<li><i class="c${at % COLOURS}" />${visible(member.name)} <b>${now(at)}</b></li>`)}</ul>
  </figure>`;
}
