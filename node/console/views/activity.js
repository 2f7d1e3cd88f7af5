// Activity: watchers that lag, the busiest prefixes, callers and methods, the holders of leases, and the writes that were refused.

import { useCall } from '../api.js';
import { fromWire, visible } from '../bytes.js';
import { callerName, count, decimal, duration, number, percent, plural, size, time, timeOfDay } from '../format.js';
import { href } from '../route.js';
import { Badge, Bar, Card, Empty, KeyLink, Notice, Path, Table, Tabs, html, whenLoaded } from '../ui.js';

/** @typedef {import('../messages.js').Top} Top */

const POLL_MS = 3_000;
const ROWS = 15;
const COLUMNS = ['>Share', '>Calls/s', '>Reads/s?', '>Writes/s?', '>Written/s?', '>Errors/s?'];

/** @param {import('../ui.js').ViewProps} props */
export function Activity({ params: { prefix = '', minutes }, identity }) {
  const isShort = minutes === '1';
  const top = useCall('Monitor/Top', { prefix: btoa(prefix), window_s: isShort ? 60 : 300, limit: ROWS }, POLL_MS);
  const refusals = useCall('Monitor/Refusals', {}, POLL_MS);
  const windows = [['1 min', href('activity', { prefix, minutes: '1' }), isShort], ['5 min', href('activity', { prefix }), !isShort]];
  const prefixes = (/** @type {Top} */ data) => {
    const row = (/** @type {NonNullable<Top['prefixes']>[0]} */ { name, is_prefix, counts }) =>
      [html`<${KeyLink} name=${fromWire(name)} isPrefix=${is_prefix} view="activity" />`, ...figures(data, counts)];
    if (!data.prefixes) return html`<${Empty}>No key here was read or written in this time.<//>`;
    return html`<${Table} label="Busiest prefixes" columns=${['*Prefix or key', ...COLUMNS]} rows=${data.prefixes.map(row)} />`;
  };
  const below = (/** @type {import('../messages.js').Refusals} */ data) => data.refused?.filter((write) => fromWire(write.key).startsWith(prefix));
  return html`
    <div class="heading"><${Path} name=${prefix} view="activity" top="Activity" /><${Tabs} kind="choice" label="Time" tabs=${windows} /></div>
    ${top.data && html`<p class="muted">About ${plural(top.data.total?.calls, 'call')} in the last ${duration(top.data.span_ms)}, estimated from a sample on each member.
      ${!identity.is_root && ' You see the keys that you may read, and your own calls.'}</p>`}
    <${Missing} members=${top.data?.missing} />
    ${top.data?.watchers && html`<${Card} title="Watchers that lag"><${WatcherTable} top=${top.data} /><//>`}
    <${Card} title="Busiest callers">${whenLoaded(top, (data) => html`<${CallerTable} top=${data} />`)}<//>
    <${Card} title="Busiest prefixes" aside=${html`<a href=${href('keys', { prefix })}>Browse the keys</a>`}>${whenLoaded(top, prefixes)}<//>
    <div class="columns">
      <${Card} title="Methods">${whenLoaded(top, (data) => html`<${MethodTable} top=${data} />`)}<//>
      ${!prefix && html`<${LeaseHolders} top=${top} />`}
    </div>
    <${Card} title="Refused writes" aside="the last 64 of each member">
      ${whenLoaded(refusals, (data) => html`<${RefusalTable} writes=${below(data)} hasPolicies=${identity.is_root} /><${Missing} members=${data.missing} />`)}
    <//>`;
}

/** @param {Top} top @param {string | undefined} value */
const perSecond = (top, value) => (1000 * number(value)) / Math.max(1, number(top.span_ms));

/** @param {Top} top @param {import('../messages.js').Counts} counts */
function figures(top, { calls, reads, writes, written_bytes: written, errors }) {
  const share = html`${percent(calls, top.total?.calls)}<${Bar} part=${calls} whole=${top.total?.calls} />`;
  return [share, ...[calls, reads, writes].map((value) => decimal(perSecond(top, value))), size(perSecond(top, written)), decimal(perSecond(top, errors))];
}

/** @param {{ top: Top }} props */
function WatcherTable({ top: { watchers = [] } }) {
  const rows = watchers.map(({ caller, port, member, key, is_range, revisions, lag_ms, is_stalled }) => [
    html`<${KeyLink} name=${fromWire(key).replace(/^\0$/, '')} isPrefix=${is_range} />
      <small class="muted block">${caller ? `${callerName(caller)}, port ${port}` : 'the member itself'} · via ${visible(member)}</small>`,
    html`<${Badge} tone=${is_stalled ? 'critical' : 'warning'}>${is_stalled ? 'does not read' : 'catches up'}<//>`,
    duration(lag_ms),
    count(revisions),
  ]);
  return html`<${Table} label="Watchers that lag" columns=${['*Watcher', 'Client', '>Lag', '>Revisions?']} rows=${rows} />`;
}

/** @param {{ top: Top }} props */
function MethodTable({ top }) {
  if (!top.methods) return html`<${Empty}>No method was called in this time.<//>`;
  const rows = top.methods.map(({ method, calls, errors }) =>
    [html`${method}${errors?.map((error) => html` <${Badge} tone="critical">${count(error.count)} ${error.code}<//>`)}`, decimal(perSecond(top, calls))]);
  return html`<${Table} label="Methods" columns=${['*Method and its errors', '>Calls/s']} rows=${rows} />`;
}

/** @param {{ top: import('../api.js').Loaded<Top> }} props */
export function LeaseHolders({ top }) {
  const draw = (/** @type {Top} */ data) => {
    if (!data.lease_holders) return html`<${Empty}>No caller is known to hold a lease.<//>`;
    const rows = data.lease_holders.map(({ caller, leases, keys, grants, renewals }) =>
      [callerName(caller), count(leases), count(keys), ...[grants, renewals].map((value) => decimal(perSecond(data, value)))]);
    return html`<${Table} label="Lease holders" columns=${['*Caller', '>Holds', '>Keys?', '>Grants/s', '>Renewals/s?']} rows=${rows} />`;
  };
  return html`<${Card} title="Lease holders" aside=${top.data?.leases && `of ${plural(top.data.leases, 'lease')}`}>${whenLoaded(top, draw)}<//>`;
}

/** @param {{ top: Top, isShort?: boolean }} props */
export function CallerTable({ top, isShort }) {
  if (!top.callers) return html`<${Empty}>Nobody has called in this time.<//>`;
  const columns = ['*Caller', ...COLUMNS].slice(0, isShort ? 3 : undefined);
  const rows = top.callers.map(({ caller, counts }) => [callerName(caller), ...figures(top, counts)].slice(0, columns.length));
  return html`<${Table} label="Busiest callers" columns=${columns} rows=${rows} />`;
}

/** @param {{ writes?: import('../messages.js').RefusedWrite[], hasPolicies?: boolean, empty?: string }} props */
export function RefusalTable({ writes = [], hasPolicies, empty = 'No write was refused.' }) {
  if (writes.length === 0) return html`<${Empty}>${empty}<//>`;
  return html`<ul class="refusals feed">${writes.map(({ at_ms, count: times, member, caller, operation, key, message, plugin, revision }) => html`<li>
    <div><${Badge}>${operation}<//> ${key && html`<${KeyLink} name=${fromWire(key)} isPrefix=${operation === 'delete-range'} />`}
      ${number(times) > 1 && html` <${Badge} tone="warning">${count(times)} times<//>`}</div>
    <div class="reason">${visible(message)}</div>
    <small class="muted">
      ${plugin && html`plugin ${hasPolicies ? html`<a href=${href('policy', { name: plugin })}>${visible(plugin)}</a>` : visible(plugin)}${revision && `, revision ${revision}`} · `}
      ${callerName(caller)} · via ${visible(member)} · <time title=${time(at_ms)}>${Date.now() - number(at_ms) < 43_200_000 ? `${timeOfDay(at_ms)} UTC` : time(at_ms)}</time>
    </small>
  </li>`)}</ul>`;
}

/** @param {{ members?: string[] }} props */
export const Missing = ({ members }) =>
  members && html`<${Notice} tone="warning" title="Incomplete.">No report from ${visible(members.join(', '))}.<//>`;
