// The difference between two texts, line by line.

import { plural } from './format.js';
import { html } from './ui.js';

/** @typedef {[' ' | '-' | '+', string]} Line */

/** Above this product of their lengths, the changed parts are shown as replaced in whole. */
const CELLS_MAX = 4_000_000;
const CONTEXT_LINES = 3;
const SHOWN_LINES_MAX = 4_000;

/** Aligns two lists of lines by their longest common subsequence. @param {string[]} old @param {string[]} fresh @returns {Line[]} */
function align(old, fresh) {
  const width = fresh.length + 1;
  const isSmall = (old.length + 1) * width <= CELLS_MAX;
  const common = new Uint16Array(isSmall ? (old.length + 1) * width : 0);
  for (let i = old.length - 1; isSmall && i >= 0; i--) {
    for (let j = fresh.length - 1; j >= 0; j--) {
      const at = i * width + j;
      common[at] = old[i] === fresh[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const lines = /** @type {Line[]} */ ([]);
  for (let i = 0, j = 0; i < old.length || j < fresh.length; ) {
    if (i < old.length && old[i] === fresh[j]) {
      lines.push([' ', old[i++]]);
      j++;
    } else if (i < old.length && (j === fresh.length || !isSmall || common[(i + 1) * width + j] >= common[i * width + j + 1])) {
      lines.push(['-', old[i++]]);
    } else lines.push(['+', fresh[j++]]);
  }
  return lines;
}

/** @param {string[]} old @param {string[]} fresh @returns {Line[]} */
function compare(old, fresh) {
  const shorter = Math.min(old.length, fresh.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === fresh[head]) head++;
  while (head + tail < shorter && old.at(-1 - tail) === fresh.at(-1 - tail)) tail++;
  const same = (/** @type {string[]} */ lines) => lines.map((line) => /** @type {Line} */ ([' ', line]));
  const middle = align(old.slice(head, old.length - tail), fresh.slice(head, fresh.length - tail));
  return [...same(old.slice(0, head)), ...middle, ...same(old.slice(old.length - tail))];
}

/** @param {{ before: string | null, after: string | null }} props text that is ready to be shown; null where there is no value */
export function Diff({ before, after }) {
  const lines = compare(before?.split('\n') ?? [], after?.split('\n') ?? []);
  const isNear = (/** @type {number} */ at) => lines.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some(([sign]) => sign !== ' ');
  const rows = [];
  let skipped = 0;
  for (const [at, [sign, text]] of lines.entries()) {
    if (!isNear(at)) skipped++;
    if (skipped > 0 && (isNear(at) || at === lines.length - 1)) {
      rows.push(html`<span class="skipped">${plural(skipped, 'unchanged line')}</span>`);
      skipped = 0;
    }
    const tag = { ' ': 'span', '-': 'del', '+': 'ins' }[sign];
    if (isNear(at)) rows.push(html`<${tag}>${sign} ${text}<//>`);
    if (rows.length >= SHOWN_LINES_MAX) {
      rows.push(html`<span class="skipped">${plural(lines.length - at - 1, 'further line')}, which may differ too</span>`);
      break;
    }
  }
  return html`<pre class="diff" tabindex="0" aria-label="Difference">${rows}</pre>`;
}
