// Creates or edits a key. Every write is a compare-and-swap against the version whose difference the user has seen.

import { call, useAction, useCall } from '../api.js';
import { fromHex, fromText, fromWire, parse, show, toHex, toText } from '../bytes.js';
import { count } from '../format.js';
import { go, href } from '../route.js';
import { Confirm, Notice, Path, bind, html, submit, whenLoaded } from '../ui.js';
import { Hidden, ValueDiff, isPlainText, isSecret, jsonOf } from '../value.js';
import { useLayoutEffect, useState } from '../vendor/hooks.js';

/** @typedef {import('../messages.js').KeyValue} KeyValue */

/** @typedef {{ isHex: boolean, isCrlf: boolean, text: string }} Draft */

/** The last edit that was left without Save or Cancel, as by a link or by Back. @type {{ id: string, draft: Draft, base?: KeyValue } | undefined} */
let unsaved;

/**
 * Runs an operation if the key is still `base`. Otherwise returns what the key is now.
 * @param {string} key in base64 @param {KeyValue | undefined} base undefined for a key that does not exist @param {object} operation
 */
export async function swap(key, base, operation) {
  const compare = [{ key, target: 'MOD', result: 'EQUAL', mod_revision: base?.mod_revision ?? 0 }];
  const { succeeded, responses } = await call('KV/Txn', { compare, success: [operation], failure: [{ request_range: { key } }] });
  return { succeeded, now: responses?.[0].response_range?.kvs?.[0] };
}

/** @param {import('../ui.js').ViewProps} props */
export const Edit = ({ params: { key, prefix = '' } }) => html`
  <div class="heading"><${Path} name=${key ?? prefix} view="keys" /></div>
  ${key ? html`<${EditKey} name=${key} />` : html`<${Editor} name=${prefix} />`}`;

/**
 * Whether the user may write this key, or with `isPrefix` any key below it. True if that is not known.
 * @param {import('../messages.js').Identity} identity @param {string} name
 */
export const mayWrite = ({ knows_writable: isKnown, writable = [] }, name, isPrefix = false) =>
  !isKnown || writable.some((range) => {
    const [start, end] = [range.key, range.range_end].map(fromWire);
    return (start <= name && (end === '\0' || name < end)) || (isPrefix && start.startsWith(name));
  });

/** @param {{ name: string }} props */
const EditKey = ({ name }) => whenLoaded(useCall('KV/Range', { key: btoa(name) }), ({ kvs }) => html`<${Editor} name=${name} base=${kvs?.[0]} />`);

/** @param {string} value */
const hexLines = (value) => toHex(value, ' ').replace(/(.{47}) /g, '$1\n');
/** @param {string} value */
const hasCrlf = (value) => value.includes('\r\n') && !/(^|[^\r])\n/.test(value);
/** A text field turns every line end into LF, so it can hold only a value whose line ends are all alike. @param {string} value */
const fitsTextField = (value) => isPlainText(value) && !(hasCrlf(value) ? value.replaceAll('\r\n', '') : value).includes('\r');

/** @param {{ name: string, base?: KeyValue }} props */
function Editor({ name, base: loaded }) {
  const id = JSON.stringify([name, Boolean(loaded)]);
  const [left] = useState(unsaved?.id === id ? unsaved : undefined);
  // A draft stays based on the version that it began with, so a newer one is a conflict.
  const base = left ? left.base : loaded;
  const original = fromWire(base?.value);
  const draftOf = (/** @type {string} */ value, /** @type {boolean} */ isHex) =>
    ({ isHex, isCrlf: hasCrlf(value), text: isHex ? hexLines(value) : (toText(value) ?? '').replaceAll('\r\n', '\n') });
  const [draft, setDraft] = useState(() => left?.draft ?? draftOf(original, !fitsTextField(original)));
  const [typedKey, setTypedKey] = useState(show(name));
  const [isShown, setShown] = useState(() => !base || !isSecret(name, original));
  const [isSaving, setSaving] = useState(false);
  const value = draft.isHex ? fromHex(draft.text) : fromText(draft.isCrlf ? draft.text.replaceAll('\n', '\r\n') : draft.text);
  const key = base ? name : parse(typedKey);
  useLayoutEffect(() => {
    const warn = (/** @type {Event} */ event) => value !== original && event.preventDefault();
    addEventListener('beforeunload', warn);
    return () => removeEventListener('beforeunload', warn);
  }, [value !== original]);
  useLayoutEffect(() => {
    if (value !== original) unsaved = { id, draft, base };
  }, [draft]);
  const forget = () => (unsaved = undefined);
  const saved = () => {
    forget();
    go('key', { key });
  };
  if (!isShown) return html`<section class="card"><${Hidden} onShow=${() => setShown(true)} /></section>`;
  const canSwitch = value !== null && (!draft.isHex || fitsTextField(value));
  const breaksJson = () => value !== null && /^\s*[[{]/.test(original) && jsonOf(original) !== null && jsonOf(value) === null;
  return html`<form class="card editor" onSubmit=${submit(() => setSaving(true))}>
      <header><h2>${base ? `Edit revision ${count(base.mod_revision)}` : 'New key'}</h2>
        <label class="check"><input type="checkbox" checked=${draft.isHex} disabled=${!canSwitch} onChange=${() => setDraft(draftOf(value ?? '', !draft.isHex))} /> Hex</label>
      </header>
      ${left && html`<${Notice} title="This is the draft that you left.">Cancel discards it.<//>`}
      ${original.startsWith('k8s') && !isPlainText(original) && html`<${Notice} tone="warning" title="Kubernetes owns this object.">
        Its API server can't list objects of this kind if one is malformed. Prefer kubectl.<//>`}
      ${!base && html`<label>Key <input class="key" required ...${bind(typedKey, setTypedKey)} /></label>
        <small class="muted">In the key, \\xNN stands for a byte, and \\x5c for a backslash.</small>`}
      <label>Value <textarea class="key" rows="16" ...${bind(draft.text, (text) => setDraft({ ...draft, text }))} /></label>
      ${value === null && html`<${Notice} tone="warning" title="This is not hex.">Write each byte as two digits from 0 to f.<//>`}
      <div class="buttons end">
        <a class="button" onClick=${forget} href=${base ? href('key', { key }) : href('keys', { prefix: name })}>Cancel</a>
        <button class="primary" disabled=${value === null || (base && value === original)}>Review and save…</button>
      </div>
    </form>
    ${isSaving && html`<${SaveDialog} title="Save this change?" verb="Save" name=${key} base=${base} value=${value} showsSecrets=${Boolean(base)}
      warning=${breaksJson() && 'The value was JSON, and is not any more.'} onSaved=${saved} onClose=${() => setSaving(false)} />`}`;
}

/**
 * Shows what a put would change, and makes it. After a conflict it shows the difference to the new version, and asks again.
 * @param {{ title: string, verb: string, name: string, base?: KeyValue, value: string, showsSecrets: boolean, warning?: string, hadLease?: boolean,
 *   onSaved: () => void, onClose: () => void }} props
 */
export function SaveDialog({ title, verb, name, base: first, value, showsSecrets, warning, hadLease = Boolean(first?.lease), onSaved, onClose }) {
  const [{ base, hasConflict }, setState] = useState({ base: first, hasConflict: false });
  const [isShown, setShown] = useState(showsSecrets);
  const action = useAction();
  const confirm = async () => {
    const key = btoa(name);
    const { succeeded, now } = await swap(key, base, { request_put: { key, value: btoa(value), ignore_lease: Boolean(base?.lease) } });
    if (succeeded) for (const next of [onClose, onSaved]) next();
    else setState({ base: now, hasConflict: true });
  };
  const before = base ? fromWire(base.value) : null;
  const isHidden = !isShown && [before, value].some((it) => isSecret(name, it ?? ''));
  const what = base ? `${first ? 'changed' : 'created'} this key at revision ${count(base.mod_revision)}` : 'deleted this key';
  return html`<${Confirm} title=${title} verb=${hasConflict ? `${verb} anyway` : verb} isDangerous=${hasConflict} action=${action}
    onConfirm=${() => action.run(confirm)} onClose=${onClose}>
    <p class="key">${show(name)}</p>
    ${hasConflict && html`<${Notice} tone="warning" title="Conflict: nothing was saved.">Somebody has ${what}. Below is what your value would change now.<//>`}
    ${warning && html`<${Notice} tone="warning" title=${warning} />`}
    ${isHidden ? html`<${Hidden} onShow=${() => setShown(true)} />` : html`<${ValueDiff} before=${before} after=${value} />`}
    ${hadLease && !base?.lease && html`<${Notice} tone="warning" title="It will never expire.">This value had a lease, and the key will have none.
      If it is a lock or an election, it stays held until you delete it.<//>`}
    ${base?.lease && html`<p class="muted">The key keeps its lease.</p>`}
  <//>`;
}
