// The tree of keys, and the frame that the other views of a prefix share with it.

import { call, useAction, useBrowse, useCall } from '../api.js';
import { fromWire, parse, rangeOf, show } from '../bytes.js';
import { count, hexId, plural, size } from '../format.js';
import { go, href } from '../route.js';
import { Bar, Confirm, Empty, KeyLink, Notice, Path, StaleNotice, Tabs, bind, html, submit, whenLoaded } from '../ui.js';
import { useState } from '../vendor/hooks.js';
import { mayWrite } from './edit.js';

/** @typedef {import('../messages.js').Child} Child */
/** @typedef {import('../messages.js').Children} Children */

const POLL_MS = 3_000;
const PAGE_ROWS = 200;
const NESTED_ROWS = 50;
const VIEWS = [['keys', 'Tree'], ['space', 'Space'], ['search', 'Search'], ['changes', 'Live changes'], ['undo', 'Undo'], ['leases', 'Leases']];

/** @param {{ view: string, prefix: string, children?: import('../ui.js').View }} props the children are buttons */
export const KeysFrame = ({ view, prefix, children }) => html`
  <div class="heading"><${Path} name=${prefix} view=${view} /><div class="buttons">${children}</div></div>
  <${Tabs} label="Views of the keys" tabs=${VIEWS.map(([it, name]) => [name, href(it, it === 'leases' ? {} : { prefix }), it === view])} />`;

/** @param {import('../ui.js').ViewProps} props */
export function Keys({ params: { prefix = '', start = '' }, identity }) {
  const level = useBrowse('Keys/Children', { prefix: btoa(prefix), start: btoa(start), limit: PAGE_ROWS }, POLL_MS);
  const [isDeleting, setDeleting] = useState(false);
  const [typed, setTyped] = useState(show(prefix));
  const draw = (/** @type {Children} */ data) => {
    if (!data.children) return html`<${Empty}>${start ? 'There are no further keys.' : prefix ? 'No key has this prefix.' : 'There are no keys yet.'}<//>`;
    return html`<div class="tree">
        <div class="row head"><span>Name</span><span>Keys</span><span>Size</span></div>
        <${Level} prefix=${prefix} level=${data} whole=${data.bytes} depth=${0} />
      </div>
      ${(start || data.next) && html`<div class="buttons end">
        ${start && html`<a class="button" href=${href('keys', { prefix })}>First page</a>`}
        ${data.next && html`<a class="button" href=${href('keys', { prefix, start: fromWire(data.next) })}>Next page</a>`}
      </div>`}`;
  };
  return html`<${KeysFrame} view="keys" prefix=${prefix}>
      ${mayWrite(identity, prefix, true) && html`<a class="button" href=${href('edit', { prefix })}>New key</a>`}
      ${prefix && mayWrite(identity, prefix) && level.data?.keys && !level.data.mayBeStale && html`<button onClick=${() => setDeleting(true)}>Delete prefix…</button>`}
    <//>
    <${StaleNotice} data=${level.data} />
    <section class="card">
      <header>
        <form class="inline" onSubmit=${submit(() => go('keys', { prefix: parse(typed) }))}>
          <input class="key" aria-label="Prefix" placeholder="Go to a prefix" ...${bind(typed, setTyped)} /><button>Go</button>
        </form>
        ${level.data && html`<div class="aside">${plural(level.data.keys, 'key')}, ${size(level.data.bytes)}</div>`}
      </header>
      ${whenLoaded(level, draw)}
    </section>
    ${isDeleting && html`<${DeletePrefix} prefix=${prefix} onDeleted=${level.reload} onClose=${() => setDeleting(false)} />`}`;
}

/** @param {{ prefix: string, level: Children, whole?: string, depth: number }} props */
const Level = ({ prefix, level, whole, depth }) =>
  html`<ul>${level.children?.map((child) => html`<${Row} key=${child.name} child=${child} from=${prefix.length} whole=${whole} depth=${depth} />`)}</ul>`;

/** @param {{ child: Child, from: number, whole?: string, depth: number }} props */
function Row({ child, from, whole, depth }) {
  const [isOpen, setOpen] = useState(false);
  const name = fromWire(child.name);
  return html`<li>
    <div class="row">
      <span class="name" style=${{ '--depth': depth }}>
        ${child.is_prefix ? html`<button class="plain twisty" aria-expanded=${isOpen} aria-label="Expand ${show(name)}" onClick=${() => setOpen(!isOpen)} />` : html`<i class="twisty" />`}
        <${KeyLink} name=${name} isPrefix=${child.is_prefix} from=${from} />
        ${child.lease && html`<a class="badge" href=${href('leases', { id: child.lease })} title="Lease ${hexId(child.lease)}">lease</a>`}
      </span>
      <span>${child.is_prefix && count(child.keys)}</span>
      <span>${size(child.bytes)}<${Bar} part=${child.bytes} whole=${whole} /></span>
    </div>
    ${isOpen && html`<${Nested} prefix=${name} whole=${whole} depth=${depth + 1} />`}
  </li>`;
}

/** @param {{ prefix: string, whole?: string, depth: number }} props */
const Nested = ({ prefix, whole, depth }) =>
  whenLoaded(useBrowse('Keys/Children', { prefix: btoa(prefix), limit: NESTED_ROWS }, POLL_MS), (level) => html`
    <${Level} prefix=${prefix} level=${level} whole=${whole} depth=${depth} />
    ${level.next && html`<div class="row"><span class="name" style=${{ '--depth': depth }}>
      <i class="twisty" /><a href=${href('keys', { prefix, start: fromWire(level.next) })}>More…</a>
    </span></div>`}`);

/**
 * Deletes a prefix, unless a key was created there since the count that the user saw.
 * @param {{ prefix: string, onDeleted: () => void, onClose: () => void }} props
 */
function DeletePrefix({ prefix, onDeleted, onClose }) {
  const [key, range_end] = rangeOf(prefix).map((bytes) => btoa(bytes));
  const counted = useCall('KV/Range', { key, range_end, count_only: true });
  const [hasGrown, setGrown] = useState(false);
  const action = useAction();
  const confirm = async () => {
    const create_revision = String(BigInt(counted.data?.header.revision ?? 0) + 1n);
    const compare = [{ key, range_end, target: 'CREATE', result: 'LESS', create_revision }];
    const { succeeded } = await call('KV/Txn', { compare, success: [{ request_delete_range: { key, range_end } }] });
    setGrown(!succeeded);
    for (const next of succeeded ? [onDeleted, onClose] : [counted.reload]) next();
  };
  const verb = counted.data ? `Delete ${plural(counted.data.count, 'key')}` : 'Delete';
  return html`<${Confirm} title="Delete this prefix?" verb=${verb} isDangerous isDisabled=${!counted.data?.count} action=${action}
    onConfirm=${() => action.run(confirm)} onClose=${onClose}>
    ${hasGrown && html`<${Notice} tone="warning" title="Nothing was deleted.">Keys were created meanwhile. This is the new count.<//>`}
    ${whenLoaded(counted, (data) => html`<p>This deletes <b>${plural(data.count, 'key')}</b> with the prefix <span class="key">${show(prefix)}</span>.
      Each can be restored from its history until the next compaction.</p>`)}
  <//>`;
}
