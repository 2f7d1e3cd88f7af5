// One member: its problems, its use of the machine, and its connections to clients and peers.

import { useCall } from '../api.js';
import { visible } from '../bytes.js';
import { Charts, MEASURES } from '../chart.js';
import { count, decimal, duration, hexId, latency, number, percent, plural, size, time } from '../format.js';
import { Problems, groupsOf } from '../problems.js';
import { href } from '../route.js';
import { Badge, Card, Empty, Facts, Table, html, whenLoaded } from '../ui.js';

/** @typedef {import('../messages.js').Status} Status */
/** @typedef {import('../messages.js').Member} Member */
/** @typedef {import('../messages.js').Report} Report */

const STATUS_MS = 2_000;
const { cpu, memory, disk, connections, peers, requests, errors, writes, fsyncs, size: storeSize } = MEASURES;
const CHARTS = [cpu, memory, disk, connections, peers, requests, errors, writes, fsyncs, storeSize];

/** A member that nobody has listed has no ID, and so no page. @param {{ member: Member }} props */
export const MemberLink = ({ member: { id, name } }) =>
  id ? html`<a href=${href('member', { id: hexId(id) })}><b>${visible(name)}</b></a>` : html`<b>${visible(name)}</b>`;

/** @param {{ member: Member }} props */
export function Role({ member }) {
  if (!member.is_reachable) {
    const phase = member.state_json && JSON.parse(member.state_json).phase;
    const silence = !phase || phase === 'running' ? 'unreachable' : phase === 'no_leader' ? 'no leader' : 'waiting';
    return html`<${Badge} tone="critical">${silence}<//>`;
  }
  const role = member.is_leader ? 'leader' : member.is_standby ? 'standby' : member.is_learner ? 'learner' : 'follower';
  return html`<${Badge} tone=${member.is_leader ? 'accent' : ''}>${role}<//>`;
}

/** @param {Member} member */
export const buildOf = ({ version, commit }) => (version ? visible(`${version} (${commit?.slice(0, 7)})`) : '–');

/** @param {import('../ui.js').ViewProps} props */
export function MemberPage({ params }) {
  const status = useCall('Monitor/Status', { with_load: true }, STATUS_MS);
  const member = status.data?.members?.find(({ id }) => id && hexId(id) === params.id);
  const draw = (/** @type {Status} */ data) => {
    if (!member) return html`<${Empty}>The cluster has no member with this ID.<//>`;
    const concerns = (/** @type {import('../messages.js').ProblemGroup} */ { problems = [], consequences = [] }) =>
      [...problems, ...consequences].some((problem) => problem.member === member.name);
    return html`<${Problems} groups=${groupsOf(data).filter(concerns)} />
      ${member.report && html`<${Resources} report=${member.report} />`}
      <div class="columns"><${Details} member=${member} /><${Peers} member=${member} members=${data.members} /></div>`;
  };
  return html`<div class="heading">
      <h1 class="path"><a class="top" href=${href('overview')}>Overview</a>${visible(member?.name ?? params.id)}</h1>
      ${member && html`<${Role} member=${member} />`}
    </div>
    ${whenLoaded(status, draw)}
    ${member && html`<${Charts} view="member" params=${params} measures=${CHARTS} memberId=${member.id} />`}`;
}

/** An older build reports only some of these. @param {{ report: Report }} props */
function Resources({ report }) {
  const point = report.load?.at(-1) ?? {};
  const cpuPercent = cpu.valueOf(point);
  const { resident_bytes: resident } = point;
  const { cores, memory_limit_bytes: memoryLimit, connections: clients } = report;
  const quota = report.quota_bytes ? `, ${percent(report.db_bytes, report.quota_bytes)} of its quota` : '';
  const tiles = [
    ['CPU', cpuPercent !== undefined && `${decimal(cpuPercent)}%`, cores && `of one core; it may use ${plural(cores, 'core')}`],
    ['Memory', resident && size(resident), resident && memoryLimit && `${percent(resident, memoryLimit)} of ${size(memoryLimit)}`],
    ['Disk', `${size(report.disk_free_bytes)} free`, `store: ${size(report.db_bytes)}${quota}`],
    ['Connections', clients && count(clients.open), clients && `of ${count(clients.limit)} for clients`],
  ];
  return html`<div class="tiles">${tiles.map(([name, value, detail]) =>
    html`<div class="card" role="group" aria-label=${name}><span>${name}</span><b>${value || '–'}</b><small>${detail}</small></div>`)}</div>`;
}

/** @param {{ member: Member }} props */
function Details({ member }) {
  const { report } = member;
  const certificates = report?.certificates?.map(({ role, not_after_s: end }) => html`<span class="block">${visible(role)}, until ${time(number(end) * 1000)}</span>`);
  return html`<${Card} title="Details"><${Facts} facts=${[
    ['ID', hexId(member.id)],
    ['Build', member.version && buildOf(member)],
    ['Client URLs', visible(member.client_urls?.join(', '))],
    ['Peer URLs', visible(member.peer_urls?.join(', '))],
    ['Up', report && duration(report.uptime_ms)],
    ['Last seen', !report && member.seen_ms && time(member.seen_ms)],
    ['Raft', report && `term ${count(report.term)}, applied index ${count(report.applied)}, lag ${count(member.lag)}`],
    ['Certificates', certificates],
  ]} /><//>`;
}

/** Each member measures for itself, so a link that fails in one direction shows. @param {{ member: Member, members: Member[] }} props */
function Peers({ member, members }) {
  const roundTrip = (/** @type {Member} */ from, /** @type {Member} */ to) => {
    if (from.report?.unconnected?.includes(to.id)) return html`<${Badge} tone="critical">not connected<//>`;
    const measured = from.report?.peer_latencies?.find(({ id }) => id === to.id);
    return measured ? latency(number(measured.round_trip_us)) : '–';
  };
  const rows = members.filter((peer) => peer !== member)
    .map((peer) => [html`<${MemberLink} member=${peer} />`, html`<${Role} member=${peer} />`, roundTrip(member, peer), roundTrip(peer, member)]);
  return html`<${Card} title="Peers" aside="round trip of the last call">
    ${rows.length === 0 ? html`<${Empty}>This is the only member.<//>` : html`<${Table} label="Peers" columns=${['*Peer', 'Role?', '>To the peer', '>From the peer']} rows=${rows} />`}
  <//>`;
}
