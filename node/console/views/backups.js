// The restore points on a time line, and the command that restores the chosen one. The console itself restores nothing.

import { call, useAction, useCall } from '../api.js';
import { visible } from '../bytes.js';
import { Command } from '../command.js';
import { count, number, plural, size, time } from '../format.js';
import { href, replace } from '../route.js';
import { Badge, Card, Empty, Failure, Notice, Table, html, sentence, whenLoaded } from '../ui.js';
import { useState } from '../vendor/hooks.js';

/** @typedef {import('../messages.js').Backup} Backup */
/** @typedef {import('../messages.js').Backups} Listing */
/** @typedef {{ atMs: number, point?: { revision?: string, time?: string } }} Moment without a point, the newest write */

/** Each listing makes the member list its target, which may be a request to S3. */
const POLL_MS = 10_000;
const BACKUP_TIMEOUT_MS = 7_200_000;
const PAGE_ROWS = 25;
/** Places for marks on the time line. Backups that share one are drawn as one. */
const MARKS = 240;

/** @param {import('../ui.js').ViewProps} props */
export function Backups({ params, identity }) {
  const listing = useCall('Backups/List', {}, POLL_MS);
  const status = useCall('Monitor/Status', {}, POLL_MS);
  const [taken, setTaken] = useState(/** @type {Backup | undefined} */ (undefined));
  const action = useAction();
  const take = async () => {
    setTaken(undefined);
    setTaken((await call('Backups/Take', {}, { timeoutMs: BACKUP_TIMEOUT_MS })).backup);
    listing.reload();
  };
  const members = status.data?.members ?? [];
  const others = members.filter((member) => member.id !== status.data?.member_id);
  const problems = status.data?.problems?.filter(({ code }) => ['backup-failed', 'backup-lost', 'backup-ahead', 'backup-old', 'backup-recipients'].includes(code));
  const draw = (/** @type {Listing} */ data) => {
    const elsewhere = visible(others.filter((member) => member.report?.backups?.last).map((member) => member.name).join(', '));
    if (data.backups) return html`<${RestorePoints} listing=${data} backups=${data.backups} params=${params} />`;
    return html`<section class="card"><${Empty}>
      ${data.loss ? 'The target has none of its backups.' : data.target ? 'There is no backup yet.' : html`${visible(identity.member)} takes no backups. Start the members with <code>--backup-to</code>.`}
      ${elsewhere && ` These members know of backups, and their consoles list them: ${elsewhere}.`}
    <//></section>`;
  };
  return html`<div class="heading"><h1>Backups</h1>
      ${listing.data?.target && html`<button class="primary" aria-busy=${action.isBusy} onClick=${() => action.run(take)}>${action.isBusy ? 'Backing up…' : 'Back up now'}</button>`}
    </div>
    <${Failure} error=${action.error} isWrite />
    ${taken && html`<${Notice} tone="ok" title="Backed up">to revision ${count(taken.revision)}.<//>`}
    ${listing.data?.under_way_bytes && html`<${Notice} title="A backup is under way.">${size(listing.data.under_way_bytes)} are written.<//>`}
    ${problems?.map(({ member, text, advice }) => html`<${Notice} tone="warning" title=${sentence(member ? `Member ${member} ${text}` : text)}>${sentence(advice)}<//>`)}
    ${whenLoaded(listing, draw)}`;
}

/** @param {{ listing: Listing, backups: Backup[], params: import('../route.js').Params }} props */
function RestorePoints({ listing, backups, params }) {
  const [rows, setRows] = useState(PAGE_ROWS);
  const broken = new Set(listing.unrestorable);
  const restorable = backups.filter((backup) => !broken.has(backup.id)).sort((a, b) => number(a.taken_ms) - number(b.taken_ms));
  // A gap may begin at a tail segment, which is not listed. Each ID begins with its time.
  const timeIn = (/** @type {string} */ id) => Date.parse(id.replace(/^(....)(..)(..)T(..)(..)(..)(...)Z.*/, '$1-$2-$3T$4:$5:$6.$7Z'));
  const gaps = (listing.gaps ?? []).map(({ before, after }) => [timeIn(before), timeIn(after)]);
  const row = (/** @type {Backup} */ { id, base, revision, taken_ms, bytes, verified }) => [
    broken.has(id) ? time(taken_ms) : html`<a href=${href('backups', { revision })}>${time(taken_ms)}</a>`,
    base ? 'incremental' : 'full',
    count(revision),
    size(bytes),
    broken.has(id) ? html`<${Badge} tone="critical">base is missing<//>` : html`<${Badge} tone=${verified ? 'ok' : ''}>${verified ? 'verified' : 'unverified'}<//>`,
  ];
  const { directory, plugin, is_encrypted } = listing.target ?? {};
  return html`
    ${restorable.length > 0 && html`<${Restore} listing=${listing} restorable=${restorable} gaps=${gaps} broken=${broken.size} params=${params} />`}
    <${Card} title=${plural(backups.length, 'backup')} aside="${is_encrypted ? 'encrypted, ' : ''}${visible(plugin ? `through ${plugin}` : directory && `in ${directory}`)}">
      <${Table} label="Backups" columns=${['*Taken', 'Kind?', '>Revision', '>Size?', '>State']} rows=${backups.slice(-rows).reverse().map(row)} />
      ${backups.length > rows && html`<div class="buttons end"><button onClick=${() => setRows(rows * 4)}>Show more</button></div>`}
    <//>`;
}

/** @param {import('../route.js').Params} params @param {Backup[]} restorable @param {number} newestMs @returns {Moment} */
function momentOf({ revision, time: text = '' }, restorable, newestMs) {
  const typedMs = Date.parse(text);
  if (!Number.isNaN(typedMs)) return { atMs: typedMs, point: { time: new Date(typedMs).toISOString() } };
  if (revision) return { atMs: number(restorable.findLast((backup) => backup.revision === revision)?.taken_ms), point: { revision } };
  return { atMs: newestMs };
}

/** @param {{ listing: Listing, restorable: Backup[], gaps: number[][], broken: number, params: import('../route.js').Params }} props */
function Restore({ listing: { target = {}, tail }, restorable, gaps, broken, params }) {
  const newest = restorable[restorable.length - 1];
  const first = number(restorable[0].taken_ms);
  const last = Math.max(number(newest.taken_ms), number(tail?.taken_ms));
  const moment = momentOf(params, restorable, last);
  // The URL is replaced, so that dragging does not fill the browser's history.
  const choose = (/** @type {number} */ atMs) => Number.isFinite(atMs) && replace('backups', atMs === last ? {} : { time: new Date(atMs).toISOString() });
  const share = (/** @type {number} */ atMs) => (last === first ? 1 : (atMs - first) / (last - first));
  const marks = /** @type {Map<number, { isFull: boolean, isVerified?: boolean }>} */ (new Map());
  for (const { taken_ms, base, verified } of restorable) {
    const place = Math.round(share(number(taken_ms)) * MARKS);
    marks.set(place, { isFull: marks.get(place)?.isFull || !base, isVerified: marks.get(place)?.isVerified || verified });
  }
  const gap = gaps.find(([from, to]) => from < moment.atMs && moment.atMs < to);
  let result = html`<${RestoreCommand} target=${target} moment=${moment} newest=${tail?.revision ?? newest.revision} />`;
  if (gap) result = html`<${Notice} tone="critical" title="This point in time lies in a gap.">Nothing between ${time(gap[0])} and ${time(gap[1])} can be restored.<//>`;
  if (moment.atMs < first || moment.atMs > last) {
    result = html`<${Notice} tone="critical" title="No backup covers this point in time.">Choose one from ${time(first)} to ${time(last)}.<//>`;
  }
  const faults = [gaps.length > 0 && plural(gaps.length, 'gap'), broken > 0 && `${plural(broken, 'backup')} can't be restored`].filter(Boolean);
  /** @typedef {{ currentTarget: HTMLInputElement }} InputEvent */
  return html`<${Card} title="Restore points" aside=${faults.length > 0 ? html`<${Badge} tone="warning">${faults.join(', ')}<//>` : 'no gaps'}>
    <div class="timeline">
      <div class="track">
        ${gaps.map(([from, to]) => html`<i class="gap" title="Gap from ${time(from)} to ${time(to)}" style=${{ left: `${100 * share(from)}%`, width: `${100 * (share(to) - share(from))}%` }} />`)}
        ${[...marks].map(([place, { isFull, isVerified }]) =>
          html`<i class="mark ${isFull ? 'full' : ''} ${isVerified ? 'verified' : ''}" style=${{ left: `${(100 * place) / MARKS}%` }} />`)}
      </div>
      <input type="range" aria-label="Point in time to restore" aria-valuetext=${time(moment.atMs)} min="0" max=${MARKS} value=${share(moment.atMs) * MARKS} disabled=${first === last}
        onInput=${(/** @type {InputEvent} */ event) => choose(first + Math.round(((last - first) * event.currentTarget.valueAsNumber) / MARKS))} />
      <div class="times"><span>${time(first)}</span><span>${time(last)}</span></div>
    </div>
    <ul class="legend"><li><i class="mark full" />full</li><li><i class="mark" />incremental</li><li><i class="mark full verified" />verified</li><li><i class="gap" />gap</li></ul>
    <label class="moment">Point in time, in UTC <input type="datetime-local" step="1" value=${moment.atMs > 0 ? new Date(moment.atMs).toISOString().slice(0, 19) : ''}
      onChange=${(/** @type {InputEvent} */ event) => choose(Date.parse(`${event.currentTarget.value}Z`))} /></label>
    ${result}
  <//>`;
}

/** @param {{ target: import('../messages.js').Target, moment: Moment, newest?: string }} props `newest` is the last revision in the backups */
function RestoreCommand({ target, moment: { point }, newest }) {
  const reach = point ? html`This drops all later writes. <a href=${href('backups', {})}>Restore the newest write</a>`
    : `This restores the newest write in the backups and their tail, which is now revision ${count(newest)}.`;
  return html`<p>${reach}</p>
    <${Command} label="Restore command" wanted=${{ action: 'restore', target, ...point }} />
    <p class="muted">Stop all members, and move their data directories away. Then start each with its usual flags and these, as "Restore a cluster" in the manual shows.
      ${target.plugin && " POLICY_FILE has the plugin's settings."}
      ${target.is_encrypted && html` KEY_FILE has the secret key. Keep <code>--backup-recipients</code>, or the new backups are plaintext.`}</p>`;
}
