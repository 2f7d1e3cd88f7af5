// The changes below a prefix, and the command that undoes the chosen ones or restores a point in time. The console itself restores nothing.

import { asCallError, call, isProxied, useCall, useLoad } from '../api.js';
import { fromWire, parse, show } from '../bytes.js';
import { Command } from '../command.js';
import { count, duration, number, plural, time, timeRange } from '../format.js';
import { go, href, replace } from '../route.js';
import { Badge, Card, Empty, KeyLink, Notice, Table, bind, html, submit, whenLoaded } from '../ui.js';
import { useLayoutEffect, useState } from '../vendor/hooks.js';
import { mayWrite } from './edit.js';
import { KeysFrame } from './keys.js';

/** @typedef {import('../ui.js').ViewProps} ViewProps */
/** @typedef {import('../route.js').Params} Params */
/** @typedef {import('../messages.js').Moment} Moment */
/** @typedef {import('../messages.js').LogEntry} LogEntry */
/** @typedef {import('../messages.js').KeyDifference} KeyDifference */
/** @typedef {{ revision?: string, at_ms?: number }} Choice */
/** @typedef {{ keys: KeyDifference[], deleted: number, changed: number, created: number, leased: number, isCompacted?: boolean }} Comparison */

const PRESETS = /** @type {[string, number][]} */ ([['5 min', 300_000], ['1 h', 3_600_000], ['6 h', 21_600_000], ['1 day', 86_400_000]]);
const KEYS_MAX = 200;
const BURSTS_MAX = 50;
/** Calls for one page of the log. Each reads for a quarter of a second. */
const LOG_CALLS_MAX = 20;
/** The parameters that name the chosen rows, beside the revision before them. */
const NO_SPAN = { through: '', keys: '', kinds: '' };
const KINDS = /** @type {const} */ (['deleted', 'changed', 'created']);
const TONES = { deleted: 'critical', changed: 'warning', created: 'ok' };
/** The storage prefixes of Kubernetes and of OpenShift, and the name in a namespace's key. */
const KUBERNETES = /^(\/registry|\/kubernetes\.io)\/(?:namespaces\/([a-z0-9][a-z0-9-]*)\/?$)?/;
const NO_DIFFERENCE = /** @type {Comparison} */ ({ keys: [], deleted: 0, changed: 0, created: 0, leased: 0 });

/** @param {ViewProps} props */
export function Undo({ params, identity }) {
  const [round, setRound] = useState(0);
  // The presets count from the member's clock, since the browser's may be wrong.
  const clock = useLoad(async (signal) => number((await call('Keys/Moment', {}, { signal })).now_ms) - Date.now(), [round]);
  const choice = choiceOf(params);
  const hint = params.time || params.revision ? 'This URL has no valid time or revision. Choose one.' : 'Choose the writes to undo, or a time.';
  const draw = (/** @type {number} */ skewMs) => html`<${Chooser} params=${params} atMs=${choice?.at_ms} skewMs=${skewMs} />
    <div class="split undo">
      <${Log} key=${round} params=${params} identity=${identity} />
      ${choice ? html`<div class="page"><${Chosen} choice=${choice} params=${params} identity=${identity} /></div>`
        : html`<section class="card"><${Empty}>${hint}<//></section>`}
    </div>`;
  return html`<${KeysFrame} view="undo" prefix=${params.prefix ?? ''}><button onClick=${() => setRound(round + 1)}>Refresh</button><//>
    ${clock.error?.isUnknownCall ? html`<${Notice} tone="warning" title="This member runs an older build.">
      It can't compare keys with the past. Upgrade it, or open the console of a newer member.<//>` : whenLoaded(clock, draw)}`;
}

/** The request for the point in time in the URL, if that is valid. @param {Params} params @returns {Choice | undefined} */
function choiceOf({ revision = '', through, kinds = '', time: text = '' }) {
  const isRevision = (/** @type {string} */ it) => /^[1-9]\d{0,17}$/.test(it);
  if (through && !(isRevision(through) && isRevision(revision) && BigInt(through) > BigInt(revision) && /^(deletes|puts|)$/.test(kinds))) return undefined;
  if (revision) return isRevision(revision) ? { revision } : undefined;
  // Without a zone, the same URL would name another time in each country.
  return text.endsWith('Z') && Date.parse(text) > 0 ? { at_ms: Date.parse(text) } : undefined;
}

/** @param {number} atMs */
const isoTime = (atMs) => new Date(atMs).toISOString().replace('.000Z', 'Z');

/** @param {{ params: Params, atMs?: number, skewMs: number }} props */
function Chooser({ params, atMs, skewMs }) {
  const shown = atMs ? isoTime(atMs).slice(0, 19) : '';
  const [prefix, setPrefix] = useState(show(params.prefix ?? ''));
  const [typed, setTyped] = useState(shown);
  useLayoutEffect(() => setTyped(shown), [shown]);
  const choose = (/** @type {number} */ ms) => go('undo', { ...params, prefix: parse(prefix), ...(ms > 0 && { ...NO_SPAN, time: isoTime(ms), revision: '' }) });
  const ago = (/** @type {number} */ ms) => choose(Math.floor((Date.now() + skewMs - ms) / 1000) * 1000);
  return html`<form class="card chooser" onSubmit=${submit(() => choose(typed === shown ? NaN : Date.parse(`${typed}Z`)))}>
    <label class="prefix">Prefix <input class="key" placeholder="All keys" ...${bind(prefix, setPrefix)} /></label>
    <label>Since, in UTC <input type="datetime-local" step="1" min="1971-01-01T00:00" max="9999-01-01T00:00" ...${bind(typed, setTyped)} /></label>
    <button class="primary">Compare</button>
    <div class="buttons" role="group" aria-label="Recent times">
      ${PRESETS.map(([name, ms]) => html`<button type="button" onClick=${() => ago(ms)}>${name} ago</button>`)}
    </div>
  </form>`;
}

/** One page of the log. @param {object} request @param {string | undefined} from @param {AbortSignal} signal */
async function loadLog(request, from, signal) {
  const page = { entries: /** @type {LogEntry[]} */ ([]), next: from, compacted: /** @type {string | undefined} */ (undefined) };
  for (let calls = 0; calls < LOG_CALLS_MAX && page.entries.length < BURSTS_MAX; calls++) {
    const part = await call('Keys/Log', { ...request, revision: page.next, limit: BURSTS_MAX - page.entries.length }, { signal });
    page.entries.push(...(part.entries ?? []));
    [page.next, page.compacted] = [part.next_revision, part.compact_revision];
    if (!page.next) break;
  }
  // The member sorts by the last write, and the page shows the time of the first.
  page.entries.sort((a, b) => number(b.first_revision) - number(a.first_revision));
  return page;
}

/** @param {ViewProps} props */
function Log({ params, identity }) {
  const { prefix = '', only, from } = params;
  const request = { prefix: btoa(prefix), deletes_only: Boolean(only) };
  const log = useLoad((signal) => loadLog(request, from, signal), [request, from]);
  const toggle = () => go('undo', { ...params, only: only ? '' : 'deletes', from: '' });
  return html`<${Card} title="Writes" aside=${html`<label class="check"><input type="checkbox" checked=${Boolean(only)} onChange=${toggle} /> Only deletes</label>`}>
    ${whenLoaded(log, ({ entries, next, compacted }) => html`
      ${entries.length > 0 ? html`<ul class="bursts">${entries.map((entry) => html`<${Burst} entry=${entry} params=${params} />`)}</ul>`
        : html`<${Empty}>No ${only ? 'delete' : 'write'} was found${next && ` after revision ${count(next)}`}.<//>`}
      ${!next && compacted && html`<p class="muted">Writes up to revision ${count(compacted)} are compacted. The log goes on in the backups:</p>
        <${OlderLog} params=${params} identity=${identity} />`}
      ${next && entries.length > 0 && html`<p class="muted">The log continues, so the oldest rows may have begun earlier.</p>`}
      ${next && html`<a class="button" href=${href('undo', { ...params, from: next })}>Older writes</a>`}`)}
    ${from && html`<a class="button" href=${href('undo', { ...params, from: '' })}>Newest writes</a>`}
  <//>`;
}

/** @param {{ counts: Partial<Record<typeof KINDS[number], string | number>> }} props */
const Counts = ({ counts }) => KINDS.map((kind) => number(counts[kind]) > 0 && html`<${Badge} tone=${TONES[kind]}>${count(counts[kind])} ${kind}<//> `);

/** The backups of the cluster, as far as the user may see them. @param {ViewProps['identity']} identity */
function useBackups(identity) {
  const { data, error } = useLoad(async (signal) => ({ listing: identity.is_root ? await call('Backups/List', {}, { signal }) : undefined }), []);
  // A command is of use even if the member can't list its backups.
  return { listing: data?.listing, target: data || error ? (data?.listing?.target ?? {}) : undefined };
}

/** @param {ViewProps} props */
function OlderLog({ params: { prefix = '', only }, identity }) {
  const { target } = useBackups(identity);
  const wanted = { action: 'log', prefix: btoa(prefix), kinds: only ? 'deletes' : undefined, target };
  return target && html`<${Command} label="Log command" wanted=${wanted} identity=${identity} />`;
}

/** The parameters that choose exactly one row. @param {LogEntry} entry */
function spanOf({ first_revision: first, last_revision: through, created, changed, deleted, common_prefix: keys }) {
  const hasPuts = Boolean(created || changed);
  const kinds = hasPuts && deleted ? '' : hasPuts ? 'puts' : 'deletes';
  return { revision: String(BigInt(first) - 1n), through: String(through), keys: fromWire(keys), kinds };
}

/** The smallest span that has both. @param {Params} one @param {ReturnType<typeof spanOf>} other */
function joined({ revision = '', through = '', keys = '', kinds = '' }, other) {
  const differsAt = [...keys].findIndex((byte, at) => byte !== other.keys[at]);
  return {
    revision: BigInt(revision) < BigInt(other.revision) ? revision : other.revision,
    through: BigInt(through) > BigInt(other.through) ? through : other.through,
    keys: differsAt < 0 ? keys : keys.slice(0, differsAt),
    kinds: kinds === other.kinds ? kinds : '',
  };
}

/** Whether the chosen span may have writes of a row. @param {Params} chosen @param {ReturnType<typeof spanOf>} row */
function reaches({ revision = '', through = '', keys = '', kinds }, row) {
  return BigInt(row.revision) < BigInt(through) && BigInt(revision) < BigInt(row.through)
    && (row.keys.startsWith(keys) || keys.startsWith(row.keys)) && (!kinds || !row.kinds || kinds === row.kinds);
}

/** A row of the log. All rows that the chosen span reaches are marked. @param {{ entry: LogEntry, params: Params }} props */
function Burst({ entry, params }) {
  const { first_revision: first, last_revision: last, first_ms: firstMs, last_ms: lastMs, is_leased: isLeased } = entry;
  const spanMs = firstMs ? number(lastMs) - number(firstMs) : 0;
  const span = spanOf(entry);
  const hasSpan = Boolean(params.through && choiceOf(params));
  const isChosen = hasSpan && !isLeased && reaches(params, span);
  const summary = html`<span>${firstMs ? timeRange(firstMs, entry.uncertainty_ms) : 'Time unknown'}</span>
    <span><${Counts} counts=${entry} />${isLeased && html`<${Badge}>lease: not restored<//>`}</span>
    <small class="muted">${first === last ? ` revision ${count(first)}` : ` revisions ${count(first)} to ${count(last)}`}${spanMs >= 1000 && `, over ${duration(spanMs)}`}</small>`;
  return html`<li aria-current=${isChosen}>
    ${isLeased ? html`<div class="burst">${summary}</div>` : html`<a class="burst" href=${href('undo', { ...params, time: '', delete: '', ...span })}>${summary}</a>`}
    ${span.keys !== (params.prefix ?? '') && html`<small class="muted">in <${KeyLink} name=${span.keys} url=${href('undo', { ...params, prefix: span.keys, from: '' })} /></small>`}
    ${hasSpan && !isChosen && !isLeased && html`<small class="add"><a href=${href('undo', { ...params, ...joined(params, span) })}>Add to the undo</a></small>`}
  </li>`;
}

/** @param {ViewProps & { choice: Choice }} props */
function Chosen({ choice, params, identity }) {
  return whenLoaded(useCall('Keys/Moment', choice), (moment) => {
    const props = { choice, moment, params, identity };
    if (number(choice.at_ms) > number(moment.now_ms)) return html`<${Notice} tone="warning" title="This time lies in the future.">It is now ${time(moment.now_ms)}.<//>`;
    if (number(moment.revision) < number(moment.compact_revision)) return html`<${Compacted} ...${props} />`;
    if (params.through) return html`<${Restore} past=${{ revision: moment.revision }} keys=${[]} params=${params} identity=${identity} />`;
    if (moment.revision) return html`<${Differences} key=${moment.revision} ...${props} />`;
    return html`<${Notice} tone="warning" title="No revision is known for this time."><${Oldest} moment=${moment} params=${params} /> You can also choose a write in the log.<//>`;
  });
}

/** @param {{ moment: Moment, params: Params }} props */
const Oldest = ({ moment: { oldest_ms: ms }, params }) =>
  ms && html`The earliest time in the history is <a href=${href('undo', { ...params, ...NO_SPAN, revision: '', time: isoTime(number(ms)) })}>${time(ms)}</a>.`;

/** @param {object} request @param {(sofar: Comparison) => void} report @param {AbortSignal} signal @returns {Promise<Comparison>} */
async function compare(request, report, signal) {
  let sum = NO_DIFFERENCE;
  try {
    for (let start; ; report(sum)) {
      // A limit of 0 would stand for 100.
      const part = await call('Keys/Diff', { ...request, start, limit: Math.max(1, KEYS_MAX - sum.keys.length) }, { signal });
      sum = { ...sum, keys: [...sum.keys, ...(part.keys ?? [])].slice(0, KEYS_MAX) };
      for (const name of /** @type {const} */ ([...KINDS, 'leased'])) sum[name] += number(part[name]);
      if (!part.next) return sum;
      start = /** @type {string} */ (part.next);
    }
  } catch (error) {
    if (asCallError(error).isCompacted) return { ...NO_DIFFERENCE, isCompacted: true };
    throw error;
  }
}

/** @param {ViewProps & { choice: Choice, moment: Moment }} props */
function Differences({ choice, moment, params, identity }) {
  const { prefix = '' } = params;
  const { revision = '', at_ms: atMs, uncertain_revision: uncertain } = moment;
  const [sofar, setSofar] = useState(NO_DIFFERENCE);
  const loaded = useLoad((signal) => compare({ prefix: btoa(prefix), revision }, setSofar, signal), []);
  // The compaction came after the point in time was looked up, so its oldest time is out of date.
  if (loaded.data?.isCompacted) return html`<${Compacted} choice=${choice} moment=${{}} params=${params} identity=${identity} />`;
  const found = loaded.data ?? sofar;
  const total = found.deleted + found.changed + found.created;
  const row = (/** @type {KeyDifference} */ { key, kind: wireKind = 'CREATED', is_leased: isLeased }) => {
    const [name, kind] = [fromWire(key), /** @type {typeof KINDS[number]} */ (wireKind.toLowerCase())];
    const effect = { deleted: 'creates it', changed: params.overwrite && 'overwrites it', created: params.delete && 'deletes it' }[kind];
    return [
      html`<${Badge} tone=${TONES[kind]}>${kind}<//>`,
      html`<${KeyLink} name=${name} url=${href('key', { key: name, tab: 'history' })} /> ${isLeased && html`<${Badge}>lease: not restored<//>`}`,
      (!isLeased && effect) || html`<span class="muted">leaves it</span>`,
    ];
  };
  const draw = () => (total === 0 ? html`<${Empty}>No key differs from this revision.<//>` : html`
    <div class="feed"><${Table} label="Differences" columns=${['Change', '*Key', '>The command?']} rows=${found.keys.map(row)} /></div>
    ${total > found.keys.length && html`<p class="muted">These are the first ${count(found.keys.length)} of ${plural(total, 'key')}. Choose a longer prefix to see others.</p>`}`);
  return html`${total > 0 && !loaded.error && html`<${Restore} past=${{ revision }} keys=${found.keys} params=${params} identity=${identity} />`}
    <${Card} title="Since revision ${count(revision)}" aside=${html`<span role="status">${!loaded.data && !loaded.error && 'Comparing… '}
      ${!loaded.error && html`<${Counts} counts=${found} />`}</span>`}>
      <p class="muted">${atMs ? `The time of this revision is ${timeRange(atMs, moment.uncertainty_ms)}.` : 'The time of this revision is not known.'}
        ${found.leased > 0 && ` ${plural(found.leased, 'key')} with a lease will not be restored.`}</p>
      ${uncertain && html`<${Notice} tone="warning" title="The time is not exact.">
        Revisions up to ${count(uncertain)} may have existed then too, and they count as changes here. Choose a write in the log to be exact.<//>`}
      ${whenLoaded({ ...loaded, data: loaded.data ?? (total > 0 && !loaded.error ? sofar : undefined) }, draw)}
    <//>`;
}

/** @param {ViewProps & { choice: Choice, moment: Moment }} props */
function Compacted({ choice: { revision, at_ms: atMs = 0 }, moment, params, identity }) {
  const { listing, target } = useBackups(identity);
  const isOldEnough = (/** @type {import('../messages.js').Backup} */ it) => (revision ? number(it.revision) <= number(revision) : number(it.taken_ms) <= atMs);
  const { directory, is_encrypted: isEncrypted } = listing?.target ?? {};
  return html`<${Notice} tone="warning" title="The history of this ${revision ? 'revision' : 'time'} is compacted.">
      This page can't compare it, but the command can read it from the backups. <${Oldest} moment=${moment} params=${params} />
    <//>
    ${listing && !listing.backups?.some(isOldEnough) && html`<${Notice} tone="warning" title="This member knows no backup that is old enough.">
      <code>--from</code> also takes another member's backups, or a snapshot.<//>`}
    ${target && html`<${Restore} past=${revision ? { revision, target } : { time: isoTime(atMs), target }} keys=${[]} params=${params} identity=${identity}>
      ${directory && 'The directory is on the member\'s machine. '}${(!directory || isEncrypted) && 'Replace the words in capitals. '}
    <//>`}`;
}

/** @param {ViewProps & { past: Partial<import('../messages.js').Wanted>, keys: KeyDifference[], children?: import('../ui.js').View }} props the children are further advice */
function Restore({ past, keys, params, identity, children }) {
  const { revision = '', through, kinds, overwrite } = params;
  const prefix = (through ? params.keys : params.prefix) ?? '';
  const mayHaveNewKeys = !through || kinds !== 'deletes';
  const choice = (/** @type {string} */ name, /** @type {string} */ label) => html`<label class="check">
    <input type="checkbox" checked=${Boolean(params[name])} onChange=${() => replace('undo', { ...params, [name]: params[name] ? '' : 'yes' })} /> ${label}</label>`;
  const wanted = {
    action: 'undo',
    prefix: btoa(prefix),
    ...past,
    ...(through && { through, kinds: kinds || undefined }),
    overwrites: Boolean(overwrite),
    deletes_new: mayHaveNewKeys && Boolean(params.delete),
  };
  const isSecured = identity.auth_enabled || location.protocol === 'https:';
  return html`<${Card} title="Undo">
    ${through && html`<p>The ${kinds || 'writes'} of the marked rows, after revision ${count(revision)} and up to ${count(through)}.${' '}
      <a href=${href('undo', { ...params, ...NO_SPAN, prefix })}>Compare revision ${count(revision)} with now</a></p>`}
    <div class="search">${choice('overwrite', through ? 'Also overwrite keys that have changed again' : 'Also overwrite changed keys')}
      ${mayHaveNewKeys && choice('delete', 'Also delete created keys')}</div>
    <${Command} label="Undo command" wanted=${wanted} identity=${identity} />
    <p class="muted">It prints a plan, and writes only when you add <code>--yes</code>.
      ${through ? ' Keys get their values from just before. By default it deletes no key. ' : ' By default it only creates the deleted keys. '}${children}
      ${isProxied() ? html`Connect as you did for <code>kuorum console</code>.` : isSecured && 'Add your usual flags or variables for TLS and login.'}</p>
    ${!mayWrite(identity, prefix, true) && html`<${Notice} tone="warning" title="You may not write these keys.">Pass the command to somebody who may.<//>`}
    <${NamespaceHint} prefix=${prefix} keys=${keys} />
  <//>`;
}

/** A namespace's objects lie below many prefixes, so its key alone brings back an empty one. @param {{ prefix: string, keys: KeyDifference[] }} props */
function NamespaceHint({ prefix, keys }) {
  const deleted = keys.filter(({ kind }) => kind === 'DELETED').map(({ key }) => fromWire(key));
  const matches = [prefix, ...deleted].map((key) => KUBERNETES.exec(key));
  const [, root, name = 'NAME'] = matches.find((match) => match?.[2]) ?? matches.find(Boolean) ?? [];
  return root && html`<${Notice} title="Kubernetes.">
    To restore a namespace with all its objects, owners first, use <code>--namespace ${name}${root !== '/registry' && ` --kubernetes-prefix ${root}`}</code> in place
    of <code>${prefix ? '--prefix' : '--all'}</code>, with a point in time before its deletion began. <code>--crd NAME</code> does the same for a CRD.
  <//>`;
}
