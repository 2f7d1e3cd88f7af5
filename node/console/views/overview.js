// The overview: what `kuorum status` says, the load of each member, and the first rows of `kuorum top`.

import { useCall } from '../api.js';
import { visible } from '../bytes.js';
import { Chart } from '../chart.js';
import { count, decimal, duration, enumName, hexId, number, percent, plural, size, time } from '../format.js';
import { href } from '../route.js';
import { Badge, Bar, Card, Empty, Notice, StaleNotice, Table, html, sentence, whenLoaded } from '../ui.js';
import { CallerTable, Missing, RefusalTable } from './activity.js';
import { LargestTable, useLargest } from './space.js';

/** @typedef {import('../messages.js').Status} Status */
/** @typedef {import('../messages.js').LoadPoint} LoadPoint */

const STATUS_MS = 2_000;
const TOP_MS = 5_000;
const ROWS = 5;
const NEAR_END_MS = 2 * 86_400_000;

/** @type {Status | undefined} */
let lastStatus;

/** The other members, each with a client URL, as of the last status that the page saw. @returns {string[][]} */
export const otherMembers = () =>
  (lastStatus?.members ?? []).flatMap(({ id, name, client_urls: urls = [] }) => {
    const url = urls.find((it) => /^https?:\/\//.test(it));
    return url && id !== lastStatus?.member_id ? [[name, url]] : [];
  });

export function Overview() {
  const status = useCall('Monitor/Status', { with_load: true, with_events: true }, STATUS_MS);
  const top = useCall('Monitor/Top', { limit: ROWS }, TOP_MS);
  const refusals = useCall('Monitor/Refusals', {}, TOP_MS);
  const largest = useLargest('', ROWS);
  lastStatus = status.data ?? lastStatus;
  const more = (/** @type {string} */ view, /** @type {string} */ text) => html`<a href=${href(view)}>${text}</a>`;
  return html`
    ${!status.data && html`<h1>Overview</h1>`}
    ${whenLoaded(status, (data) => html`<${Health} status=${data} isStale=${Boolean(status.error)} /><${Tiles} status=${data} /><${Members} status=${data} />
      <${Charts} status=${data} /><${Events} status=${data} />`)}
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
  // Problems with one remedy share a notice.
  const problems = status.problems ?? [];
  const notices = [...new Set(problems.map((problem) => problem.advice))].map((advice) => {
    const same = problems.filter((problem) => problem.advice === advice);
    return html`<${Notice} tone=${enumName(same[0].severity, 'note')} title=${headlines(same)}>${sentence(advice)}
      ${same[0].steps && html`<ol>${same[0].steps.map((step) => html`<li>${sentence(step)}</li>`)}</ol>`}<//>`;
  });
  return html`<div class="heading">
      <h1><i class="dot ${health}" />${title ?? `${problems[0]?.code === 'no-quorum' ? 'This member' : 'The cluster'} is failing requests`}</h1>
      <span class="muted">cluster ${hexId(status.cluster_id)}${status.history && `, history ID ${hexId(status.history.id)}`}</span>
    </div>
    ${notices}`;
}

/** A line for each problem. A certificate that several members share gets one line. @param {import('../messages.js').Problem[]} problems */
function headlines(problems) {
  const lines = problems.flatMap((problem) => {
    const same = problems.filter(({ text }) => text === problem.text && text.startsWith('its '));
    if (same.length < 2) return [headline(problem)];
    return same[0] === problem ? [sentence(`Members ${same.map(({ member }) => member).join(', ')}: ${problem.text.replace('its', 'their')}`)] : [];
  });
  return lines.length === 1 ? lines[0] : lines.map((line) => html`<span class="block">${line} </span>`);
}

/** @param {import('../messages.js').Problem} problem */
export const headline = ({ member, text }) => sentence(member ? `Member ${member}${/^(its|the|revision) /.test(text) ? ':' : ''} ${text}` : text);

/** @param {{ status: Status }} props */
function Events({ status: { events = [], now_ms: now } }) {
  const rows = events.map(({ at_ms: at, kind, text, sentence: worded }) =>
    [`${duration(number(now) - number(at))} ago`, time(at), html`<${Badge}>${kind}<//>`, visible(worded ?? text)]);
  return html`<${Card} title="Events" aside="the newest first">
    ${rows.length === 0 ? html`<${Empty}>No member has reported one.<//>`
      : html`<div class="feed" tabindex="0"><${Table} label="Events" columns=${['>When', 'Time?', 'Kind?', '*Event']} rows=${rows} /></div>`}
  <//>`;
}

/** The tone of the worst problem with the store's size. @param {Status} status */
const sizeTone = ({ problems }) => enumName(problems?.find(({ code }) => code === 'quota' || code === 'alarm-nospace')?.severity, '');

/** @param {{ status: Status }} props */
function Tiles({ status }) {
  const reports = status.members.flatMap((member) => member.report ?? []);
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
  return html`<div class="tiles">${tiles.map(([view, name, value, detail, tone = '']) => html`<a class="card ${tone}" href=${href(view)}><span>${name}</span><b>${value}</b><small>${detail}</small></a>`)}</div>`;
}

/** @param {{ status: Status }} props */
function Charts({ status: { members } }) {
  const millis = (/** @type {number} */ micros) => `${decimal(micros / 1000)} ms`;
  /** @type {[string, (point: LoadPoint) => number | undefined, (value: number) => string][]} */
  const charts = [
    ['Requests per second', (point) => (1000 * number(point.calls)) / Math.max(1, number(point.span_ms)), decimal],
    ['Errors per second', (point) => (1000 * number(point.errors)) / Math.max(1, number(point.span_ms)), decimal],
    ['Write latency, p99', (point) => point.write_p99_us, millis],
    ['WAL fsync, p99', (point) => point.fsync_p99_us, millis],
    ['Database size', (point) => number(point.db_bytes), size],
  ];
  return html`<div class="charts">${charts.map(([title, valueOf, format]) =>
    html`<${Chart} title=${title} members=${members} valueOf=${valueOf} format=${format} isBytes=${format === size} />`)}</div>`;
}

/** A certificate may live for hours, so a near end has its time of day. @param {number} endMs @param {number} nowMs */
const endText = (endMs, nowMs) => (endMs - nowMs < NEAR_END_MS ? time(endMs) : time(endMs).slice(0, 10));

/** @param {{ status: Status }} props */
function Members({ status }) {
  const row = (/** @type {import('../messages.js').Member} */ member) => {
    const { report } = member;
    const role = member.is_leader ? 'leader' : member.is_standby ? 'standby' : member.is_learner ? 'learner' : 'follower';
    const silence = member.state_json && JSON.parse(member.state_json).phase !== 'running' ? 'waiting' : 'unreachable';
    const ends = report?.certificates?.map((certificate) => number(certificate.not_after_s) * 1000) ?? [];
    const seen = member.seen_ms ? `last seen ${duration(number(status.now_ms) - number(member.seen_ms))} ago` : 'not seen since this member started';
    const figures = report && [
      member.is_standby && member.standby_lag_ms ? `${(number(member.standby_lag_ms) / 1000).toFixed(1)} s` : count(member.lag),
      html`${size(report.db_bytes)}${report.quota_bytes && html`<span class=${sizeTone(status)}><${Bar} part=${report.db_bytes} whole=${report.quota_bytes} /></span>`}`,
      size(report.disk_free_bytes),
      ends.length > 0 ? endText(Math.min(...ends), number(status.now_ms)) : 'no TLS',
      duration(report.uptime_ms),
    ];
    return [
      html`<b>${visible(member.name)}</b> <small class="muted optional">${hexId(member.id)}</small>
        ${!report && html`<small class="muted block">${visible(member.peer_urls?.join(', '))}, ${seen}</small>`}`,
      html`<${Badge} tone=${!member.is_reachable ? 'critical' : member.is_leader ? 'accent' : ''}>${member.is_reachable ? role : silence}<//>
        ${report?.is_defragmenting && html` <${Badge}>defragmenting<//>`}`,
      member.version ? visible(`${member.version} (${member.commit?.slice(0, 7)})`) : '–',
      ...(figures ?? Array(5).fill('–')),
    ];
  };
  const reachable = status.members.filter((member) => member.is_reachable).length;
  return html`<${Card} title="Members" aside="${reachable} of ${plural(status.members.length, 'member')} answer">
    <${Table} label="Members" columns=${['*Member', 'Role', 'Build?', '>Lag', '>Size', '>Disk free?', '>Certificates until?', '>Up?']} rows=${status.members.map(row)} />
  <//>`;
}
