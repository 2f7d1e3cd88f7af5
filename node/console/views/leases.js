// The leases, with the time that each has left, and the keys of one.

import { call, useCall, useLoad } from '../api.js';
import { fromWire } from '../bytes.js';
import { count, duration, hexId, number, plural } from '../format.js';
import { href } from '../route.js';
import { Bar, Card, Empty, Facts, KeyLink, Notice, Table, html, whenLoaded } from '../ui.js';
import { LeaseHolders } from './activity.js';
import { KeysFrame } from './keys.js';

/** @typedef {import('../messages.js').Lease} Lease */

const POLL_MS = 5_000;
const PAGE_ROWS = 25;
const KEYS_SHOWN_MAX = 500;

/** @param {import('../ui.js').ViewProps} props */
export function Leases({ params: { id, page } }) {
  const content = id && /^-?\d+$/.test(id) ? html`<${OneLease} id=${id} />` : html`<${AllLeases} page=${Math.max(0, parseInt(page ?? '') || 0)} />`;
  return html`<${KeysFrame} view="leases" prefix="" />${content}`;
}

/** @param {Lease} lease */
const timeLeft = ({ TTL, grantedTTL }) =>
  number(TTL) < 0 ? 'expired' : html`${duration(number(TTL) * 1000)}<${Bar} part=${TTL} whole=${grantedTTL} />`;

/** @param {{ page: number }} props */
function AllLeases({ page }) {
  const loaded = useLoad(async (signal) => {
    const { leases = [] } = await call('Lease/LeaseLeases', {}, { signal });
    const shown = leases.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS).map(({ ID }) => call('Lease/LeaseTimeToLive', { ID }, { signal }));
    return { total: leases.length, leases: await Promise.all(shown) };
  }, [page], POLL_MS);
  const top = useCall('Monitor/Top', {}, POLL_MS);
  if (loaded.error?.isDenied) {
    return html`<${Notice} title="Refused.">Some leases have keys that you may not read, so you may not list them. A key's page links to its own lease.<//>`;
  }
  const row = (/** @type {Lease} */ lease) =>
    [html`<a class="key" href=${href('leases', { id: lease.ID })}>${hexId(lease.ID)}</a>`, duration(number(lease.grantedTTL) * 1000), timeLeft(lease)];
  return html`<${LeaseHolders} top=${top} /><${Card} title="Leases" aside=${loaded.data && `${plural(loaded.data.total, 'lease')}, the next to expire first`}>
    ${whenLoaded(loaded, ({ total, leases }) => html`
      ${leases.length > 0 ? html`<${Table} label="Leases" columns=${['*Lease', '>Granted?', '>Left']} rows=${leases.map(row)} />`
        : html`<${Empty}>There are no ${page > 0 && 'further '}leases.<//>`}
      ${(page > 0 || total > PAGE_ROWS) && html`<div class="buttons end">
        ${page > 0 && html`<a class="button" href=${href('leases', { page: String(page - 1) })}>Previous page</a>`}
        ${total > (page + 1) * PAGE_ROWS && html`<a class="button" href=${href('leases', { page: String(page + 1) })}>Next page</a>`}
      </div>`}`)}
  <//>`;
}

/** @param {{ id: string }} props */
function OneLease({ id }) {
  const draw = (/** @type {Lease} */ lease) => {
    if (!lease.grantedTTL) return html`<${Empty}>This lease has expired or was revoked.<//>`;
    const keys = (lease.keys ?? []).map(fromWire).sort();
    return html`<${Facts} facts=${[['Granted', duration(number(lease.grantedTTL) * 1000)], ['Left', timeLeft(lease)], ['Keys', count(keys.length)]]} />
      <ul class="matches">${keys.slice(0, KEYS_SHOWN_MAX).map((key) => html`<li><${KeyLink} name=${key} /></li>`)}</ul>
      ${keys.length > KEYS_SHOWN_MAX && html`<p class="muted">Only the first ${KEYS_SHOWN_MAX} keys are shown.</p>`}`;
  };
  return html`<${Card} title="Lease ${hexId(id)}" aside=${html`<a href=${href('leases')}>All leases</a>`}>
    ${whenLoaded(useCall('Lease/LeaseTimeToLive', { ID: id, keys: true }, POLL_MS), draw)}
  <//>`;
}
