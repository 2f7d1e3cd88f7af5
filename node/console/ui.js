// The parts that all views share. Templates make elements and text nodes, never HTML, so users' text stays text.

import { parentsOf, show, visible } from './bytes.js';
import { number } from './format.js';
import { href } from './route.js';
import { useEffect, useLayoutEffect, useRef, useState } from './vendor/hooks.js';
import htm from './vendor/htm.js';
import { h } from './vendor/preact.js';

/** @typedef {import('./vendor/preact.js').View} View */
/** @typedef {import('./api.js').CallError} CallError */
/** @typedef {{ params: import('./route.js').Params, identity: import('./messages.js').Identity }} ViewProps */

export const html = htm.bind(h);

/** The lines that a live list keeps, and how often it is drawn. */
export const FEED_LINES_MAX = 200;
const FEED_MS = 250;
/** Levels that a path shows. Those above are left out. */
const PATH_LEVELS_MAX = 8;
/** A longer key loses its middle in a link. */
const LINK_CHARS_MAX = 200;

/** @param {{ tone?: string, title: View, children?: View }} props */
export const Notice = ({ tone = 'note', title, children }) =>
  html`<div class="notice ${tone}" role=${tone === 'critical' ? 'alert' : 'status'}><strong>${title}</strong> ${children}</div>`;

/** Marks what was read without a quorum. @param {{ data?: { mayBeStale: boolean } }} props */
export const StaleNotice = ({ data }) =>
  data?.mayBeStale && html`<${Notice} tone="warning" title="Possibly stale.">This is the member's own copy. Without a quorum, it may lack later writes.<//>`;

/** @param {{ children: View }} props */
export const Empty = ({ children }) => html`<p class="empty">${children}</p>`;

/** Commands in the server's texts stand in backticks. @param {string} text */
export const withCommands = (text) => visible(text).split('`').map((part, at) => (at % 2 === 1 ? html`<code>${part}</code>` : part));

/** The server's texts begin in lower case, and have no full stop. @param {string} text */
export const sentence = (text) => withCommands(text.replace(/^./, (first) => first.toUpperCase()).replace(/[^.]$/, '$&.'));

/** @param {{ error?: CallError, isWrite?: boolean }} props */
export function Failure({ error, isWrite }) {
  if (!error) return null;
  const message = visible(error.message);
  if (error.isUnavailable && isWrite) {
    return html`<${Notice} tone="critical" title="Not confirmed.">${sentence(message)} The change may have been made. Check before you repeat it.<//>`;
  }
  if (error.isUnavailable) {
    return html`<${Notice} tone="warning" title=${error.isDisconnected ? 'Disconnected.' : 'Unavailable.'}>${sentence(message)} Trying again.<//>`;
  }
  return html`<${Notice} tone="critical" title=${error.isDenied || isWrite ? 'Refused:' : 'Failed:'}>${error.isDenied && !isWrite ? withCommands(message) : message}<//>`;
}

/**
 * Shows what was loaded, or why it is not there. Data that could not be renewed are greyed out.
 * @template T @param {import('./api.js').Loaded<T>} loaded @param {(data: T) => View} draw
 */
export function whenLoaded({ data, error }, draw) {
  if (data === undefined) return error ? html`<${Failure} error=${error} />` : html`<p class="empty loading" role="status">Loading…</p>`;
  // The page's own banner reports a lost connection.
  return html`${error && !error.isDisconnected && html`<${Failure} error=${error} />`}<div class=${error ? 'loaded stale' : 'loaded'}>${draw(data)}</div>`;
}

/** @param {{ title: View, aside?: View, children: View }} props */
export const Card = ({ title, aside, children }) =>
  html`<section class="card"><header><h2>${title}</h2>${aside && html`<div class="aside">${aside}</div>`}</header>${children}</section>`;

/** @param {{ tone?: string, children: View }} props */
export const Badge = ({ tone = '', children }) => html`<span class="badge ${tone}">${children}</span>`;

/** @param {{ part?: string | number, whole?: string | number }} props */
export const Bar = ({ part, whole }) =>
  html`<span class="bar" aria-hidden="true"><i style=${{ width: `${Math.min(100, (100 * number(part)) / Math.max(1, number(whole)))}%` }} /></span>`;

/**
 * @param {{ columns: string[], rows: View[][], label?: string }} props A heading that begins with > is aligned right. One that ends
 *   with ? is hidden on a phone. One that begins with * takes the remaining width.
 */
export function Table({ columns, rows, label }) {
  const marks = (/** @type {string} */ heading) => [heading[0] === '>' && 'right', heading[0] === '*' && 'wide', heading.endsWith('?') && 'optional'];
  const classes = columns.map((heading) => marks(heading).filter(Boolean).join(' '));
  return html`<div class="scroll"><table aria-label=${label}>
    <thead><tr>${columns.map((heading, at) => html`<th class=${classes[at]}>${heading.replace(/^[>*]|\?$/g, '')}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr>${row.map((cell, at) => html`<td class=${classes[at]}>${cell}</td>`)}</tr>`)}</tbody>
  </table></div>`;
}

/** Labelled values. Those that are false are left out. @param {{ facts: [string, View][] }} props */
export const Facts = ({ facts }) =>
  html`<dl class="facts">${facts.filter(([, value]) => value).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

/** @param {{ label: string, tabs: [string, string, boolean][], kind?: string }} props each tab's name, URL, and whether it is open */
export const Tabs = ({ label, tabs, kind = 'tabs' }) =>
  html`<nav class=${kind} aria-label=${label}>${tabs.map(([name, url, isOpen]) => html`<a href=${url} aria-current=${isOpen ? 'page' : null}>${name}</a>`)}</nav>`;

/** A link to a key, to a prefix in `view`, or to `url`. @param {{ name: string, isPrefix?: boolean, view?: string, from?: number, url?: string }} props */
export function KeyLink({ name, isPrefix, view = 'keys', from = 0, url = isPrefix ? href(view, { prefix: name }) : href('key', { key: name }) }) {
  // The parent may end inside a character, or be the key itself.
  const start = from < name.length && name[from - 1] === '/' ? from : 0;
  const text = show(name.slice(start)).replace(/ $/, '\\x20');
  const parts = (text.length > LINK_CHARS_MAX ? `${text.slice(0, LINK_CHARS_MAX - 40)}…${text.slice(-40)}` : text).split(/(?<=\w\/)/);
  return html`<a class="key" href=${url}>${name === '' ? 'all keys' : parts.map((part, at) => [at > 0 && html`<wbr />`, part])}</a>`;
}

/** The heading of a key or a prefix, with a link to each level above it. @param {{ name: string, view: string, top?: string }} props */
export function Path({ name, view, top = 'Keys' }) {
  if (name === '') return html`<h1>${top}</h1>`;
  const parents = parentsOf(name).slice(-PATH_LEVELS_MAX);
  const links = parents.map((parent, at) => html`<a href=${href(view, { prefix: parent })}>${show(parent.slice(parents[at - 1]?.length))}</a>`);
  return html`<h1 class="path"><a class="top" href=${href(view)}>${top}</a><span class="key">${links}${show(name.slice(parents.at(-1)?.length))}</span></h1>`;
}

/** A form that is never sent. @param {() => unknown} action */
export const submit = (action) => (/** @type {Event} */ event) => {
  event.preventDefault();
  action();
};

/** The properties of a text field for this state. @param {string} value @param {(value: string) => void} set */
export const bind = (value, set) => ({
  value,
  spellcheck: false,
  autocapitalize: 'off',
  onInput: (/** @type {{ currentTarget: HTMLInputElement }} */ event) => set(event.currentTarget.value),
});

/**
 * A modal question. Escape and Cancel close it.
 * @param {{ title: View, verb: string, isDangerous?: boolean, isDisabled?: boolean, action: { isBusy?: boolean, error?: CallError },
 *   onConfirm: () => unknown, onClose: () => void, children: View }} props
 */
export function Confirm({ title, verb, isDangerous, isDisabled, action, onConfirm, onClose, children }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => {
    const opener = /** @type {HTMLElement | null} */ (document.activeElement);
    dialog.current?.showModal();
    return () => void setTimeout(() => opener?.focus());
  }, []);
  return html`<dialog ref=${dialog} onClose=${onClose} aria-labelledby="question">
    <form onSubmit=${submit(onConfirm)}>
      <h2 id="question">${title}</h2>
      ${children}
      <${Failure} error=${action.error} isWrite />
      <div class="buttons end">
        <button type="button" onClick=${onClose}>Cancel</button>
        <button class=${isDangerous ? 'danger' : 'primary'} disabled=${isDisabled} aria-busy=${action.isBusy}>${verb}</button>
      </div>
    </form>
  </dialog>`;
}

/**
 * The newest lines of a stream, the last first. A burst is drawn once.
 * @template T @returns {[T[], (line: T) => void]}
 */
export function useFeed() {
  const [lines, setLines] = useState(/** @type {T[]} */ ([]));
  const fresh = useRef(/** @type {T[]} */ ([]));
  useEffect(() => {
    const timer = setInterval(() => {
      const added = fresh.current.splice(0).reverse();
      if (added.length > 0) setLines((last) => [...added, ...last].slice(0, FEED_LINES_MAX));
    }, FEED_MS);
    return () => clearInterval(timer);
  }, []);
  return [lines, (line) => fresh.current.push(line) > FEED_LINES_MAX && fresh.current.shift()];
}
