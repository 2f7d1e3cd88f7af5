// Loads a revision of a plugin: a new component, or the current one with another configuration. No member calls it yet.

import { call, stream, useAction, useLoad } from '../api.js';
import { fromArray, fromText, fromWire, show, visible } from '../bytes.js';
import { go, href } from '../route.js';
import { Card, Failure, Notice, bind, html, submit, whenLoaded } from '../ui.js';
import { linesOf } from '../value.js';
import { useState } from '../vendor/hooks.js';
import { hasFailed } from './policies.js';

/** @typedef {import('../messages.js').Revision} Revision */
/** @typedef {{ sha256: string, manifest: import('../messages.js').Manifest, last?: Revision }} Component `last` gives the defaults */
/** @typedef {{ currentTarget: HTMLInputElement }} InputEvent */

const CHUNK_BYTES = 256 << 10;
const COMPONENT_BYTES_MAX = 64 << 20;
const UPLOAD_TIMEOUT_MS = 600_000;

/** The newest revision that works. @param {string} name @param {AbortSignal} [signal] */
async function lastRevision(name, signal) {
  const plugin = (await call('Plugins/List', {}, { signal })).plugins?.find((it) => it.name === name);
  const { candidate, current } = plugin ?? {};
  return candidate && !(current && hasFailed(candidate)) ? candidate : current;
}

/** @param {File} file @returns {Promise<Component>} */
async function upload(file) {
  if (!crypto.subtle) throw new Error('browsers compute the checksum only over HTTPS or on localhost; use `kuorum console`, or `kuorum plugin load`');
  if (file.size > COMPONENT_BYTES_MAX) throw new Error('a component has at most 64 MiB');
  const bytes = new Uint8Array(await file.arrayBuffer());
  // Other files would stay in the cluster as unused components.
  const head = new TextDecoder().decode(bytes.subarray(0, 1024));
  if (!head.startsWith('\0asm') && !/^\s*\/[/*]/.test(head)) {
    throw new Error(`${file.name} is not WebAssembly; choose the file that \`kuorum plugin build\` wrote, or a script that begins with its manifest`);
  }
  const sha256 = btoa(fromArray(new Uint8Array(await crypto.subtle.digest('SHA-256', bytes))));
  const requests = /** @type {object[]} */ ([{ begin: { sha256, component_bytes: bytes.length } }]);
  for (let at = 0; at < bytes.length; at += CHUNK_BYTES) requests.push({ chunk: btoa(fromArray(bytes.subarray(at, at + CHUNK_BYTES))) });
  // A member answers at once if it has the component. A browser that is still sending would take that for a broken connection.
  const known = await call('Plugins/Describe', { sha256 }).catch(() => undefined);
  if (!known) await call('Plugins/Upload', requests, { timeoutMs: UPLOAD_TIMEOUT_MS });
  const manifest = known ?? (await call('Plugins/Describe', { sha256 }));
  return { sha256, manifest, last: await lastRevision(manifest.name) };
}

/** @param {import('../ui.js').ViewProps} props */
export const Upload = ({ params: { from } }) => html`
  <div class="heading"><h1 class="path"><a class="top" href=${href('policies')}>Policies</a>${from ? `Configure ${show(from)}` : 'Upload a plugin'}</h1></div>
  ${from ? html`<${Configure} name=${from} />` : html`<${ChooseFile} />`}`;

/** @param {{ name: string }} props */
function Configure({ name }) {
  const loaded = useLoad(async (signal) => {
    const last = await lastRevision(name, signal);
    if (!last) throw new Error('there is no such plugin');
    return { sha256: last.sha256, manifest: { ...(await call('Plugins/Describe', { sha256: last.sha256 }, { signal })), name }, last };
  }, [name]);
  return whenLoaded(loaded, (component) => html`<${LoadForm} component=${component} />`);
}

function ChooseFile() {
  const [component, setComponent] = useState(/** @type {Component | undefined} */ (undefined));
  const { isBusy, error, run } = useAction();
  const choose = (/** @type {InputEvent} */ { currentTarget: { files } }) => {
    setComponent(undefined);
    if (files?.[0]) run(() => upload(files[0]).then(setComponent));
  };
  return html`<section class="card editor">
      <label>Component <input type="file" accept=".wasm,.js,.mjs" disabled=${isBusy} onChange=${choose} /></label>
      <p class="muted">A script, or a .wasm file from <code>kuorum plugin build</code>. For a built-in plugin, <code>kuorum plugin export builtin:NAME</code> writes one.</p>
      ${isBusy && html`<p class="empty loading" role="status">Uploading…</p>`}
      ${error && html`<${Notice} tone="critical" title="Not uploaded:">${visible(error.message)}<//>`}
    </section>
    ${component && html`<${LoadForm} component=${component} />`}`;
}

/** @param {{ component: Component }} props */
function LoadForm({ component: { sha256, manifest, last } }) {
  const { name, kv_read_asked: prefixes = [], http_asked: asked = [], files_asked: directories = [] } = manifest;
  const servers = [...new Set([...asked, ...(manifest.has_notices ? ['webhook', 'alertmanager'] : [])])];
  const isSame = last?.sha256 === sha256;
  // Indented only if that leaves every character as it is.
  const indented = (/** @type {string} */ json) => (visible(json, '\n\t') === json ? linesOf(fromText(json), 'json') : json);
  const [config, setConfig] = useState(indented(last?.config ?? '{}'));
  const [signature, setSignature] = useState(isSame ? last.signature : undefined);
  const [reads, setReads] = useState((last?.kv_read ?? []).filter((read) => prefixes.some((asked) => fromWire(read).startsWith(fromWire(asked)))));
  const [http, setHttp] = useState(servers.map((it) => last?.outside?.http?.find((old) => old.name === it) ?? { name: it, url: '' }));
  const [files, setFiles] = useState(directories.map((it) => last?.outside?.files?.find((old) => old.name === it) ?? { name: it, directory: '' }));
  const [progress, setProgress] = useState(/** @type {import('../messages.js').LoadProgress | undefined} */ (undefined));
  const action = useAction();
  const load = async () => {
    setProgress(undefined);
    const outside = { http: http.filter((it) => it.url), files: files.filter((it) => it.directory) };
    const request = { name, sha256, config, kv_read: reads, limits: last?.limits, signature, source: isSame ? last.source : '',
      outside: outside.http.length + outside.files.length > 0 ? outside : undefined };
    let final;
    for await (final of stream('Plugins/Load', [request], AbortSignal.timeout(UPLOAD_TIMEOUT_MS))) setProgress(final);
    if (final?.members.every((member) => member.acknowledged && !member.failure)) go('policy', { name });
  };
  const readSignature = async (/** @type {InputEvent} */ { currentTarget }) => {
    const file = currentTarget.files?.[0];
    setSignature(file && btoa(fromArray(new Uint8Array(await file.slice(0, CHUNK_BYTES).arrayBuffer()))));
  };
  const read = (/** @type {string} */ prefix) => html`<label class="check">
    <input type="checkbox" checked=${reads.includes(prefix)} onChange=${() => setReads(reads.includes(prefix) ? reads.filter((it) => it !== prefix) : [...reads, prefix])} />
    Let it read <span class="key">${show(fromWire(prefix)) || 'all keys'}</span></label>`;
  const server = (/** @type {typeof http[0]} */ it, /** @type {number} */ at) => html`
    <label>${asked.includes(it.name) ? `URL of its server ${visible(it.name)}` : `URL of the ${it.name} for its notices, if any`} <input ...${bind(it.url, (url) => setHttp(http.with(at, { ...it, url })))} /></label>
    <label>Entry of the members' credentials file for it <input ...${bind(it.credentials ?? '', (credentials) => setHttp(http.with(at, { ...it, credentials })))} /></label>`;
  const directory = (/** @type {typeof files[0]} */ it, /** @type {number} */ at) =>
    html`<label>The members' name for its directory ${visible(it.name)} <input ...${bind(it.directory, (text) => setFiles(files.with(at, { ...it, directory: text })))} /></label>`;
  return html`<${Card} title="${name} ${visible(manifest.version)}" aside=${last && `settings from revision ${last.number}`}>
    <form class="editor" onSubmit=${submit(() => action.run(load))}>
      <p class="muted">${visible(manifest.description)}</p>
      <label>Configuration, as JSON <textarea class="key" rows="10" ...${bind(config, setConfig)} /></label>
      ${[...new Set([...prefixes, ...reads])].map(read)}${http.map(server)}${files.map(directory)}
      <label>Signature, if the members demand one <input type="file" onChange=${readSignature} /></label>
      ${progress && html`<${Preparation} name=${name} progress=${progress} isBusy=${action.isBusy} />`}
      <${Failure} error=${action.error} isWrite />
      <div class="buttons end"><span class="muted">Members prepare it, and do not call it yet.</span><button class="primary" aria-busy=${action.isBusy}>Load as candidate</button></div>
    </form>
  <//>`;
}

/** @param {{ name: string, progress: import('../messages.js').LoadProgress, isBusy?: boolean }} props */
function Preparation({ name, progress: { revision, members }, isBusy }) {
  const state = (/** @type {typeof members[0]} */ it) => it.failure ?? (it.acknowledged ? 'ready' : isBusy ? 'compiling' : 'has not answered');
  const title = isBusy ? `Members are preparing revision ${revision}.` : html`<a href=${href('policy', { name })}>Revision ${revision}</a> is not ready on every member.`;
  return html`<${Notice} tone=${isBusy ? 'note' : 'critical'} title=${title}>${members.map((it) => html`<span class="block">${visible(`${it.member_name ?? 'a new member'}: ${state(it)}`)}</span>`)}<//>`;
}
