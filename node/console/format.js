// Numbers, sizes and times as text. Each function takes a number of the wire, which may be text or missing.

import { visible } from './bytes.js';

/** @typedef {string | number | undefined} WireNumber */

/** @param {WireNumber} value */
export const number = (value) => Number(value ?? 0);

/** @param {WireNumber} value */
export const count = (value) => Math.round(number(value)).toLocaleString('en-US');

/** @param {WireNumber} value @param {string} noun */
export const plural = (value, noun) => `${count(value)} ${noun}${number(value) === 1 ? '' : 's'}`;

/** @param {WireNumber} value */
export function size(value) {
  const bytes = number(value);
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return power === 0 ? `${Math.round(bytes)} B` : `${(bytes / 1024 ** power).toFixed(1)} ${'KMGT'[power - 1]}iB`;
}

/** @param {number} value */
export function decimal(value) {
  if (value >= 100 || value === 0) return count(value);
  return value < 0.05 ? '<0.1' : value.toFixed(1);
}

/** @param {number} micros */
export const latency = (micros) => `${decimal(micros / 1000)} ms`;

/** @param {WireNumber} part @param {WireNumber} whole */
export function percent(part, whole) {
  const share = (100 * number(part)) / Math.max(1, number(whole));
  return share > 0 && share < 1 ? '<1%' : `${Math.round(share)}%`;
}

/** @param {WireNumber} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(number(ms) / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${count(Math.floor(seconds / 86400))} days`;
}

/** A time in UTC, as the logs and commands have it. @param {WireNumber} unixMs */
export const time = (unixMs) => `${new Date(number(unixMs)).toISOString().slice(0, 19).replace('T', ' ')} UTC`;

/** The time of a write, or its range if it may have been earlier. @param {WireNumber} unixMs @param {WireNumber} uncertaintyMs */
export function timeRange(unixMs, uncertaintyMs) {
  if (number(uncertaintyMs) === 0) return time(unixMs);
  const earliestMs = number(unixMs) - number(uncertaintyMs);
  return earliestMs > 0 ? `between ${time(earliestMs)} and ${time(unixMs)}` : `${time(unixMs)} or earlier`;
}

/** @param {WireNumber} unixMs */
export const timeOfDay = (unixMs) => time(unixMs).slice(11, 19);

/** The id of a lease or a cluster, as etcdctl prints it. @param {string} decimalId */
export const hexId = (decimalId) => BigInt(decimalId).toString(16);

/** @param {import('./messages.js').Caller} [caller] */
export function callerName({ user, certificate, address } = {}) {
  const name = user ?? (certificate && `CN=${certificate}`);
  return visible(name ? `${name} at ${address}` : address);
}

/** The last word of an enum value, such as "shadow". @param {string | undefined} value @param {string} zero */
export const enumName = (value, zero) => value?.split('_').pop()?.toLowerCase() ?? zero;
