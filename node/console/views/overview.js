// The overview: what `kuorum status` says, the load of each member, and the first rows of `kuorum top`.

import { useCall } from '../api.js';
import { visible } from '../bytes.js';
import { Charts, MEASURES } from '../chart.js';
import { count, duration, enumName, hexId, number, percent, plural, size, time } from '../format.js';
import { Problems, groupsOf } from '../problems.js';
import { href } from '../route.js';
import { Badge, Bar, Card, Empty, StaleNotice, Table, html, whenLoaded } from '../ui.js';
import { CallerTable, Missing, RefusalTable } from './activity.js';
import { MemberLink, Role, buildOf } from './member.js';
import { LargestTable, useLargest } from './space.js';

/** @typedef {import('../messages.js').Status} Status */

const STATUS_MS = 2_000;
const TOP_MS = 5_000;
const ROWS = 5;
const NEAR_END_MS = 2 * 86_400_000;
const CHARTS = [MEASURES.requests, MEASURES.errors, MEASURES.writes, MEASURES.fsyncs, MEASURES.size];

/** @type {Status | undefined} */
let lastStatus;

/** The other members, each with a client URL, as of the last status that the page saw. @returns {string[][]} */
export const otherMembers = () =>
  (lastStatus?.members ?? []).flatMap(({ id, name, client_urls: urls = [] }) => {
    const url = urls.find((it) => /^https?:\/\//.test(it));
    return url && id !== lastStatus?.member_id ? [[name, url]] : [];
  });

/** @param {{ params: import('../route.js').Params, identity?: import('../messages.js').Identity }} props In an outage, the user may be unknown. */
export function Overview({ params, identity }) {
  const status = useCall('Monitor/Status', { with_events: true }, STATUS_MS);
  lastStatus = status.data ?? lastStatus;
  // Without a serving member, the status has only what the members say of themselves.
  const hasReports = Boolean(status.data?.member_id);
  const draw = (/** @type {Status} */ data) => html`<${Health} status=${data} isStale=${Boolean(status.error)} />
    <${Problems} groups=${groupsOf(data)} />
    ${data.members && html`<${Members} status=${data} members=${data.members} />`}
    ${hasReports && html`<${Tiles} status=${data} hasLinks=${Boolean(identity?.is_root)} />`}`;
  return html`${!status.data && html`<h1>Overview</h1>`}
    ${whenLoaded(status, draw)}
    ${hasReports && html`<${Charts} view="overview" params=${params} measures=${CHARTS} /><${Events} status=${status.data} />`}
    ${hasReports && identity?.is_root && html`<${Usage} />`}`;
}

/** What the keys and the callers of the whole cluster do, which only root may see. */
function Usage() {
  const top = useCall('Monitor/Top', { limit: ROWS }, TOP_MS);
  const refusals = useCall('Monitor/Refusals', {}, TOP_MS);
  const largest = useLargest('', ROWS);
  const more = (/** @type {string} */ view, /** @type {string} */ text) => html`<a href=${href(view)}>${text}</a>`;
  return html`
    <div class="columns">
      <${Card} title="Largest prefixes" aside=${more('space', 'Map of the space')}>
        <${StaleNotice} data=${largest.data} />
        ${whenLoaded(largest, (data) => html`<${LargestTable} largest=${data} rows=${ROWS} />`)}
      <//>
      <${Card} title="Busiest callers" aside=${more('activity', 'All activity')}>
        ${whenLoaded(top, (data) => html`<${CallerTable} top=${data} isShort /><${Missing} members=${data.missing} />`)}
      <//>
    </div>
    <${Card} title="Refused writes" aside=${more('activity', 'All refusals')}>
      ${whenLoaded(refusals, (data) => html`<${RefusalTable} writes=${data.refused?.slice(0, ROWS)} hasPolicies /><${Missing} members=${data.missing} />`)}
    <//>`;
}

/** @param {{ status: Status, isStale: boolean }} props */
function Health({ status, isStale }) {
  const health = isStale ? 'unknown' : enumName(status.health, 'ok');
  const title = { ok: 'The cluster is healthy', warning: 'The cluster needs attention', unknown: 'The health is unknown' }[health];
  const isCutOff = status.member_id && status.problems?.[0]?.code === 'no-quorum';
  return html`<div class="heading">
    <h1><i class="dot ${health}" />${title ?? `${isCutOff ? 'This member' : 'The cluster'} is failing requests`}</h1>
    ${status.cluster_id && html`<span class="muted">cluster ${hexId(status.cluster_id)}${status.history && `, history ID ${hexId(status.history.id)}`}</span>`}
  </div>`;
}

/** @param {{ status: Status }} props */
function Events({ status: { events = [], now_ms: now } }) {
  const rows = events.filter((event) => !event.is_folded).map(({ at_ms: at, kind, text, sentence: worded }) =>
    [`${duration(number(now) - number(at))} ago`, time(at), html`<${Badge}>${kind}<//>`, visible(worded ?? text)]);
  return html`<${Card} title="Events" aside="the newest first">
    ${rows.length === 0 ? html`<${Empty}>No member has reported one.<//>`
      : html`<div class="feed" tabindex="0"><${Table} label="Events" columns=${['>When', 'Time?', 'Kind?', '*Event']} rows=${rows} /></div>`}
  <//>`;
}

/** The tone of the worst problem with the store's size. @param {Status} status */
const sizeTone = ({ problems }) => enumName(problems?.find(({ code }) => code === 'quota' || code === 'alarm-nospace')?.severity, '');

/** @param {{ status: Status, hasLinks: boolean }} props */
function Tiles({ status, hasLinks }) {
  const reports = (status.members ?? []).flatMap((member) => member.report ?? []);
  const most = (/** @type {'revision' | 'db_bytes'} */ field) => reports.toSorted((a, b) => number(b[field]) - number(a[field]))[0] ?? {};
  const [newest, fullest] = [most('revision'), most('db_bytes')];
  const modes = (status.policies ?? []).map((policy) => enumName(policy.mode, 'off'));
  const enforced = modes.filter((mode) => mode === 'enforce').length;
  const age = (/** @type {import('../messages.js').Backup} */ backup) => `${duration(number(status.now_ms) - number(backup.taken_ms))} ago`;
  const { last_backup: last, last_verified_backup: verified } = status;
  const read = status.backups_read_ms ? `, read ${duration(number(status.now_ms) - number(status.backups_read_ms))} ago` : '';
  const quota = fullest.quota_bytes ? `${percent(fullest.db_bytes, fullest.quota_bytes)} of the ${size(fullest.quota_bytes)} quota` : 'no quota';
  const tiles = [
    ['keys', 'Keys', count(newest.keys), `at revision ${count(newest.revision)}`],
    ['space', 'Size', size(fullest.db_bytes), fullest.history_bytes ? `${quota}, ${percent(fullest.history_bytes, fullest.db_bytes)} history` : quota, sizeTone(status)],
    ['policies', 'Policies', `${enforced} enforced`, `${modes.length - enforced} in shadow`],
    ['backups', 'Last verified backup', verified ? age(verified) : 'None', last ? `last backup ${age(last)}${read}` : 'no backup is known'],
  ];
  return html`<div class="tiles">${tiles.map(([view, name, value, detail, tone = '']) => html`<a class="card ${tone}" href=${hasLinks ? href(view) : null}><span>${name}</span><b>${value}</b><small>${detail}</small></a>`)}</div>`;
}

/** A certificate may live for hours, so a near end has its time of day. @param {number} endMs @param {number} nowMs */
const endText = (endMs, nowMs) => (endMs - nowMs < NEAR_END_MS ? time(endMs) : time(endMs).slice(0, 10));

/** @param {{ status: Status, members: import('../messages.js').Member[] }} props */
function Members({ status, members }) {
  const row = (/** @type {import('../messages.js').Member} */ member) => {
    const { report } = member;
    const ends = report?.certificates?.map((certificate) => number(certificate.not_after_s) * 1000) ?? [];
    const seen = member.seen_ms ? `last seen ${duration(number(status.now_ms) - number(member.seen_ms))} ago` : status.member_id && 'not seen since this member started';
    const figures = report && [
      member.is_standby && member.standby_lag_ms ? `${(number(member.standby_lag_ms) / 1000).toFixed(1)} s` : count(member.lag),
      html`${size(report.db_bytes)}${report.quota_bytes && html`<span class=${sizeTone(status)}><${Bar} part=${report.db_bytes} whole=${report.quota_bytes} /></span>`}`,
      size(report.disk_free_bytes),
      ends.length > 0 ? endText(Math.min(...ends), number(status.now_ms)) : 'no TLS',
      duration(report.uptime_ms),
    ];
    return [
      html`<${MemberLink} member=${member} /> <small class="muted optional">${member.id && hexId(member.id)}</small>
        ${!report && html`<small class="muted block">${[visible(member.peer_urls?.join(', ')), seen].filter(Boolean).join(', ')}</small>`}`,
      html`<${Role} member=${member} />${report?.is_defragmenting && html` <${Badge}>defragmenting<//>`}`,
      buildOf(member),
      ...(figures ?? Array(5).fill('–')),
    ];
  };
  const answering = members.filter((member) => member.is_reachable || member.state_json).length;
  return html`<${Card} title="Members" aside="${answering} of ${plural(members.length, 'member')} answer">
    <${Table} label="Members" columns=${['*Member', 'Role', 'Build?', '>Lag', '>Size', '>Disk free?', '>Certificates until?', '>Up?']} rows=${members.map(row)} />
  <//>`;
}
